// SPDX-License-Identifier: MIT
// Tests that the secrets which an attacker would need to hide a wrong result are random, and are
// revealed too late to be useful.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <iterator>
#include <set>
#include <utility>
#include <vector>

#include "csrc/scheduler/scheduler.hpp"
#include "support/catch.hpp"
#include "support/checked_ranks.hpp"
#include "support/fitting_digests.hpp"

namespace byzccl::secrets_test {
namespace {

using test::Bytes;
using test::fitting_lies;
using test::Message;
using test::Script;
using namespace test::checked;

/// The secrets that all ranks have sent in one call, in the order of the simulation.
struct Seen {
  std::vector<std::uint64_t> seeds;  ///< the witnesses' seeds
  std::vector<std::uint64_t> keys;   ///< the seals' keys
  int keys_before_columns = 0;       ///< keys that were sent before the last columns for an audit
};

/// @param is_late  whether the rank delays the columns that it owes its auditor
Script spy(Seen& seen, bool is_late) {
  return {.before_send = [&seen, is_late](Message& m) mutable {
    if (m.channel == Channel::kDigests && m.size() == sizeof(std::uint64_t)) {
      seen.seeds.push_back(m.read<std::uint64_t>());
    }
    if (m.holds(Content::kRelayed)) {
      if (std::exchange(is_late, false)) pause_for(std::chrono::seconds(1));
      seen.keys_before_columns = static_cast<int>(seen.keys.size());
    }
    // The seal of one bucket consists of a key and a checksum.
    if (m.holds(Content::kHeld) && m.size() == 3 * sizeof(std::uint64_t)) {
      seen.keys.push_back(m.read<std::uint64_t>());
    }
  }};
}

Seen audited_call(std::uint64_t seed) {
  Seen seen;
  const auto spies = [&](int rank, Bytes&) { return spy(seen, rank == 2); };
  check_results(reduce_over(spies, Algorithm::kSharded, "mean", Integrity::kAudited, seed), "mean");
  return seen;
}

}  // namespace

TEST_CASE("no seed of a witness and no key of a seal is ever used again") {
  std::set<std::uint64_t> known;
  for (const std::uint64_t seed : {1, 2, 3}) {
    const Seen seen = audited_call(seed);
    for (const std::vector<std::uint64_t>& secrets : {seen.seeds, seen.keys}) {
      // A witness sends the same seed to several ranks, whereas each seal has its own key.
      const std::set<std::uint64_t> own(secrets.begin(), secrets.end());
      CHECK(std::ssize(own) >= kRanks);
      for (const std::uint64_t secret : own) CHECK(known.insert(secret).second);
    }
  }
}

TEST_CASE("no owner gets the seed of its witness while it still can choose its result") {
  constexpr int kOwner = 2;
  int seeds = 0;
  int seeds_before_result = -1;
  const auto scripts = [&](int, Bytes&) -> Script {
    return {.before_send = [&](Message& m) {
      const bool is_seed = m.channel == Channel::kDigests && m.size() == sizeof(std::uint64_t);
      if (is_seed && m.from == kOwner + 1 && m.peer == kOwner) ++seeds;
      if (m.from != kOwner || !m.holds(Content::kCombined) || !m.goes_to_next_rank()) return;
      pause_for(std::chrono::seconds(1));
      seeds_before_result = seeds;
    }};
  };
  check_results(reduce_over(scripts, Algorithm::kSharded, "mean", Integrity::kAudited, 1), "mean");
  CHECK(seeds_before_result == 0);
  CHECK(seeds == 1);
}

TEST_CASE("no key of a seal is revealed while an owner still can choose its columns") {
  for (std::uint64_t seed = 1; seed < 6; ++seed) {
    const Seen seen = audited_call(seed);
    CHECK_FALSE(seen.keys.empty());
    CHECK(seen.keys_before_columns == 0);
  }
}

TEST_CASE("nobody can know the digests of results before") {
  std::vector<Bytes> tables;
  for (const std::uint64_t seed : {1, 2}) {
    const auto look = [&](Message& m) {
      const std::size_t table = 2 * kRanks * sizeof(integrity::Digest);
      if (m.peer == 1 && m.holds(Content::kHeld) && m.size() == table) {
        tables.push_back(m.alter());
      }
    };
    reduce_over(only_rank(0, fitting_lies(look)), Algorithm::kSharded, "mean", Integrity::kChecked,
                seed);
  }
  REQUIRE(tables.size() == 2);
  for (std::size_t shard = 0; shard < kRanks; ++shard) {
    const auto digest = [&](const Bytes& table) {
      const auto begin = table.begin() + static_cast<std::ptrdiff_t>((kRanks + shard) * 16);
      return Bytes(begin, begin + 16);
    };
    CHECK(digest(tables[0]) != digest(tables[1]));
  }
}

}  // namespace byzccl::secrets_test
