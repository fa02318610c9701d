// SPDX-License-Identifier: MIT
// Tests which processes provide the state of a new group, in fixed and in random cases.

#include "csrc/recovery/state_sources.hpp"

#include <algorithm>
#include <byzccl/recovery_errors.hpp>
#include <cstdint>
#include <limits>
#include <vector>

#include "support/catch.hpp"
#include "tests/tools/simulator/draw.hpp"

namespace byzccl::test::state_sources_test {
namespace {

using recovery::Claim;
using recovery::Claims;
using recovery::has_quorum;
using recovery::state_sources;
using Ranks = std::vector<int>;

constexpr Claim kNew{};
constexpr Claim at(std::int64_t step) { return {step, true}; }
constexpr Claim loaded(std::int64_t step) { return {step, false}; }

Claims of(const std::vector<Claim>& all) {
  Claims claims;
  for (const Claim& claim : all) claims.emplace(static_cast<int>(claims.size()), claim);
  return claims;
}

Ranks sources(const std::vector<Claim>& all) { return state_sources(of(all), 5); }

TEST_CASE("restarted processes do not vote while one has survived") {
  CHECK(sources({kNew, at(10), kNew, kNew, kNew}) == Ranks{1});
  CHECK(sources({at(10), at(10), loaded(10), loaded(8), loaded(8)}) == Ranks{0, 1});
  CHECK(sources({at(0), at(0), kNew, kNew, kNew}) == Ranks{0, 1});
}

TEST_CASE("a checkpoint counts if it is later than the survivors") {
  CHECK(sources({at(3), loaded(10), loaded(10), loaded(10), kNew}) == Ranks{1, 2, 3});
}

TEST_CASE("survivors that are a step apart agree on one of the steps") {
  CHECK(sources({at(10), at(10), at(11), at(11)}) == Ranks{2, 3});
  CHECK(sources({at(10), at(10), at(10), at(11)}) == Ranks{0, 1, 2});
}

TEST_CASE("progress is never discarded silently") {
  CHECK_THROWS_AS(sources({at(3), at(3), at(10), kNew, kNew}), DriftError);
  CHECK_THROWS_AS(sources({loaded(10), loaded(10), kNew, kNew, kNew}), DriftError);
  CHECK(sources({at(3), at(10), kNew, kNew, kNew}) == Ranks{1});
  CHECK(sources({loaded(10), kNew, kNew, kNew, kNew}) == Ranks{0, 1, 2, 3, 4});
}

TEST_CASE("a quorum is more than half of the job at the last two steps") {
  CHECK(has_quorum(of({at(10), at(10), at(11)}), 5));
  CHECK(has_quorum(of({at(10), at(10), at(10), at(60)}), 5));
  CHECK(!has_quorum(of({at(10), at(10), at(11)}), 6));
  CHECK(!has_quorum(of({at(3), at(10), at(10)}), 5));
  CHECK(!has_quorum(of({at(10), kNew, kNew}), 5));
  CHECK(!has_quorum(of({kNew, kNew, kNew}), 5));
}

TEST_CASE("one liar never provides the state alone while two honest processes survive") {
  using Limits = std::numeric_limits<std::int64_t>;
  int joined = 0;
  for (std::uint64_t seed = 0; seed < 20'000; ++seed) {
    CAPTURE(seed);
    Draw draw(seed);
    const int size = 3 + draw.below(7);
    const int survivors = 2 + draw.below(size - 2);
    const std::int64_t committed = draw.below(30);
    std::vector<Claim> all;
    all.reserve(static_cast<std::size_t>(size));
    for (int rank = 0; rank < size - 1; ++rank) {
      all.push_back(rank < survivors ? at(committed + draw.below(2))
                                     : loaded(draw.below(static_cast<int>(committed) + 1)));
    }
    const std::int64_t lie = draw.of<std::int64_t>(
        {Limits::min(), 0, committed - 1, committed, committed + 1, committed + 2, Limits::max()});
    all.push_back({lie, draw.one_in(2)});
    try {
      const Ranks voters = state_sources(of(all), size);
      REQUIRE(voters.front() < survivors);
      REQUIRE(std::ranges::all_of(voters, [&](int r) { return r < survivors || r == size - 1; }));
      ++joined;
    } catch (const DriftError&) {
      REQUIRE(lie > committed + 1);
    }
  }
  CHECK(joined > 15'000);
}

}  // namespace
}  // namespace byzccl::test::state_sources_test
