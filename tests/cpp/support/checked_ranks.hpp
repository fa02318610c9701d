// SPDX-License-Identifier: MIT
// Runs ranks with integrity checks, some of which have a faulty link or are malicious.

#pragma once

#include <byzccl/byzccl.hpp>
#include <cstdint>
#include <functional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test::checked {

inline constexpr int kRanks = 4;
inline constexpr std::int64_t kColumns = kRanks * 1024 + 100;

// The sizes by which tests recognize the messages of a SealedGather.
inline constexpr std::size_t kDigestBytes = 16;
inline constexpr std::size_t kAnswerAt = 16;  ///< in a receipt
/// A row of the table in a checked all_reduce by `sharded`.
inline constexpr std::size_t kRowBytes = (2 * kRanks + 1) * kDigestBytes;
/// The receipts of such a row, without and with the revealed numbers.
inline constexpr std::size_t kReceiptBytes = kAnswerAt + 8 + kDigestBytes;
inline constexpr std::size_t kRevealingBytes = kReceiptBytes + 32;

/// The vector of a rank.
Bytes vector_of(int rank);

struct Fate {
  std::string message;  ///< the TransportError's message; empty: the rank finished
  std::vector<int> suspects;
  Bytes x;
  std::vector<Healed> healed;  ///< from the rank's report
};

struct Outcome {
  std::vector<Fate> fates;  ///< by rank
  std::set<std::string> warnings;
  bool is_on_device = false;
};

/// Returns the script of a rank, whose vector is `x`. Only its hooks for messages are called.
using Scripts = std::function<Script(int rank, Bytes& x)>;

struct Group {
  int vectors = kRanks;
  int parts = 1;  ///< parts per vector, one per rank; each has kColumns columns
};

/// Runs an all_reduce of float32 [kColumns] in a simulation, in messages of at most 1000 bytes.
/// With audits, each rank audits one owner, which the seed decides.
Outcome reduce_over(const Scripts& scripts, Algorithm algorithm, const std::string& rule,
                    Integrity integrity = Integrity::kChecked, std::uint64_t seed = 1,
                    Group group = {});

/// Gives rank `liar` a fresh copy of `script` in every run, and the other ranks none.
inline Scripts only_rank(int liar, const Script& script) {
  return [=](int rank, Bytes&) { return rank == liar ? script : Script{}; };
}

/// Rank `from` sends to rank `to` over a link that flips a bit of some messages of a channel.
Scripts over_link(int from, int to, Channel channel, std::function<bool(int message)> alters);

/// Returns the script of an owner that flips a bit of its shard of the result in its own memory, so
/// that all ranks get the same wrong bytes and the checksums match.
Script wrong_result(int parts = 1);

/// The correct results of reduce_over(), by part.
std::vector<Bytes> expected(const std::string& rule, int parts = 1);

/// Checks that every rank has finished with the correct result.
inline void check_results(const Outcome& outcome, const std::string& rule, int parts = 1) {
  const std::vector<Bytes> right = expected(rule, parts);
  for (std::size_t rank = 0; rank < outcome.fates.size(); ++rank) {
    CAPTURE(rule, rank, outcome.fates[rank].message);
    CHECK(outcome.fates[rank].message.empty());
    CHECK(outcome.fates[rank].x == right[rank % right.size()]);
  }
}

/// Whether `warning` reports an altered message on this link. A ring on devices can only name the
/// rank to which the link leads, because NCCL does not reveal its order.
inline bool warns_of_link(const Outcome& outcome, const std::string& warning, int from, int to) {
  const std::string end = concat(" to rank ", to, " has altered a message; rank ");
  if (warning.starts_with(concat("[message-resent] the link from rank ", from, end))) return true;
  return outcome.is_on_device && warning.starts_with("[message-resent] a link on NCCL's path ") &&
         warning.find(end) != std::string::npos;
}

/// Checks that every rank has failed, blames `suspects`, and has a message that begins with `says`.
inline void check_failure(const Outcome& outcome, const std::vector<int>& suspects,
                          const std::string& says = "") {
  for (const Fate& fate : outcome.fates) {
    CAPTURE(fate.message);
    CHECK(fate.message.starts_with(says));
    CHECK(fate.suspects == suspects);
  }
}

}  // namespace byzccl::test::checked
