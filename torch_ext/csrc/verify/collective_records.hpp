// SPDX-License-Identifier: MIT
// What a rank tells the others about its collectives, and how the records of all ranks show that a
// call was wrong. collective_records.cpp has the conditions and derives the limits for rounding.

#pragma once

#include <c10/core/ScalarType.h>

#include <array>
#include <byzccl/fingerprint.hpp>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <string_view>
#include <vector>

#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::verify {

using verification::kCells;

enum class Collective : std::uint8_t {
  // The results add up to the weighted sum of the inputs. In an all-reduce each one is that sum.
  kAllReduce,
  kReduceScatter,
  kReduce,
  // Each result consists of all inputs.
  kAllGather,
  kBroadcast,
  // Each input has one receiver, and belongs to the cell `receiver % kCells`.
  kAllToAll,
  kGather,
  kScatter,
  // It stands for receives too. Both are published as a MessageRecord.
  kSend,
};

inline constexpr const char* kNotInSample = "it was not in the check's sample";
inline constexpr const char* kWithinRounding = "its limit for rounding exceeds the sum";

inline bool reduces(Collective collective) { return collective <= Collective::kReduce; }
inline bool has_receivers(Collective collective) { return collective >= Collective::kAllToAll; }
/// Returns a name such as "all_reduce", or "byzccl.all_reduce" if `is_own`.
std::string collective_name(Collective collective, bool is_own);
/// Returns a text such as "ranks 0-3, 8". The ranks must ascend.
std::string describe_ranks(const std::vector<int>& ranks);

/// One rank's part in one call, or the sum of its parts in several. It is sent as it lies in
/// memory, so it has no padding.
struct CollectiveRecord {
  std::uint64_t kind = 0;  ///< a hash of the group, the collective, its dtype and its size
  /// Like `kind`, but of the size's power of two, and of whether a backward pass has made the call.
  /// A step has few categories even if its sizes vary, so the caps leave room for each.
  std::uint64_t category = 0;
  std::uint64_t call = 0;     ///< a hash of the call's number in its group, or a message's number
  std::int64_t elements = 0;  ///< of the largest call
  std::int32_t calls = 1;
  std::int32_t position = 0;        ///< of the first call, among those of its rank
  std::int32_t rank = 0, size = 1;  ///< in the group
  std::uint32_t decision = 0;       ///< a digest of the weights that byzccl's rule has chosen
  Collective collective = Collective::kAllReduce;
  c10::ScalarType dtype = c10::kFloat;
  std::uint8_t is_own = 0;
  /// How often each term is rounded before it is added; -1 if the result is no weighted sum.
  std::int8_t roundings = -1;
  std::array<std::uint32_t, kCells> received{};  ///< digests

  // These are sent only for a weighted sum.
  double peak = 0;                     ///< No element of the term exceeds it, at any stage.
  std::array<double, kCells> norms{};  ///< of this rank's term
  std::array<double, kCells>
      residuals{};  ///< the term's sketch, less this rank's part of the sum's
  std::array<float, kCells> result_norms{};  ///< Their squares add up to those of the sum.

  /// These digests are sent in place of the members of a weighted sum.
  std::array<std::uint32_t, kCells> sent{};

  /// Adds another call of the same category, as if their vectors were one.
  void fold(const CollectiveRecord& other);
  /// Fills in the members from `received` on. The others must be set.
  void measure(const verification::Fingerprint& input, double weight,
               const verification::Fingerprint& result);
};

/// The collectives of one rank in one check.
struct CollectiveRecords {
  /// The cap for what one rank publishes. A record has 184 bytes, and 448 for a sum.
  static constexpr std::size_t kMostRecords = 256;

  std::vector<CollectiveRecord> records;
  VerifiedOperators::Calls unverified;  ///< as in VerifiedCollectives

  /// Returns at most `most` of them. Ranks that have made the same calls choose the same.
  std::string text(std::size_t most = kMostRecords) const;
  /// Returns one record for each category. A healthy check needs no more.
  CollectiveRecords folded() const;
};

/// The outcome of one check's collectives on all ranks. Its size does not grow with the job.
struct CollectiveOutcome {
  VerifiedCollectives counts;
  std::optional<WrongCollective> wrong;       ///< the first one, without `step` and `recurs`
  std::optional<WrongCollective> improbable;  ///< as in VerifierResults
  /// Whether messages differ, and only the step before could have shown that they are wrong.
  bool is_undecided = false;

  std::string text() const;
  static CollectiveOutcome parse(std::string_view text);
};

/// @param texts       CollectiveRecords::text() by job rank
/// @param fetch       If `texts` are of folded records, it gives a job rank's unfolded ones.
/// @param lone_calls  If given, it gets the calls that lack some ranks, which are not counted.
CollectiveOutcome judge_collectives(const std::map<int, std::string_view>& texts,
                                    const FetchDetails& fetch = {},
                                    std::string* lone_calls = nullptr);

/// The same for the concatenated `lone_calls` of several groups of ranks.
CollectiveOutcome judge_shared_collectives(std::string_view lone_calls);

}  // namespace byzccl::torch::verify
