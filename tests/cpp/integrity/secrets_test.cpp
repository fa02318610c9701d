// SPDX-License-Identifier: MIT
// Tests that the secrets which an attacker would need to hide a wrong result are random, and are
// revealed too late to be useful.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <iterator>
#include <set>
#include <string>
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

TEST_CASE("a witness tells its seed to all ranks but its owner") {
  constexpr int kOwner = 2;
  constexpr std::size_t kSeedAt = kAnswerAt + kRanks * kDigestBytes;  // in the receipt of the sums
  const std::string rule = GENERATE("mean", "mda(f=1)");
  std::vector<std::uint64_t> told(kRanks);
  const auto look = [&](Message& m) {
    if (m.channel != Channel::kDigests) return;
    std::uint64_t& seed = told[m.peer];
    if (m.size() == sizeof seed) seed = m.read<std::uint64_t>();
    if (m.size() == kSeedAt + sizeof seed + kDigestBytes) {
      std::memcpy(&seed, &m.source[kSeedAt], sizeof seed);
    }
  };
  check_results(
      reduce_over(only_rank(kOwner + 1, {look}), Algorithm::kSharded, rule, Integrity::kAudited),
      rule);
  CHECK(told[0] != 0);
  CHECK(told == std::vector<std::uint64_t>{told[0], told[0], 0, 0});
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
      if (m.peer == 1 && m.holds(Content::kHeld) && m.size() == kRowBytes) {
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
