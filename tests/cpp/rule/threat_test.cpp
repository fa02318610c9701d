// SPDX-License-Identifier: MIT
// The setting for each threat.

#include <byzccl/byzccl.hpp>

#include "csrc/path/resolve.hpp"
#include "support/catch.hpp"

namespace byzccl::threat_test {

TEST_CASE("The setting of each threat is valid for every number of ranks that it accepts") {
  for (const Threat threat : {Threat::kFaults, Threat::kAttackers}) {
    CHECK(parse_threat(to_text(threat)) == threat);
    for (int ranks = threat == Threat::kFaults ? 1 : 3; ranks <= kMaxVectors; ++ranks) {
      CAPTURE(to_text(threat), ranks);
      const Setting setting = setting_against(threat, {.ranks = ranks, .has_gpus = ranks % 2 == 0});
      REQUIRE_NOTHROW(resolve(setting.options, {ranks, ranks % 2 == 0}, {.rule = &setting.rule}));
      REQUIRE(takes_weights(plan(setting.rule, ranks)));
      REQUIRE(setting.rule.f.value_or(0) == (ranks < 3 ? 0 : std::max(1, ranks / 4)));
    }
  }
}

TEST_CASE("Large jobs vote by node") {
  const auto size_of_voters = [](int ranks, int per_node) {
    const Cluster cluster{.ranks = ranks, .ranks_per_node = per_node};
    return setting_against(Threat::kFaults, cluster).options.ranks_per_voter;
  };
  CHECK(size_of_voters(256, 8) == 1);
  CHECK(size_of_voters(512, 8) == 8);
  CHECK(size_of_voters(2048, 4) == 8);
  CHECK(size_of_voters(2048, 2048) == 8);
  CHECK(to_text(setting_against(Threat::kFaults, {.ranks = 2048}).rule) ==
        "clipped_mean(f=64,centered=1)");
  CHECK(setting_against(Threat::kAttackers, {.ranks = 512, .ranks_per_node = 8})
            .options.ranks_per_voter == 8);
  CHECK(size_of_voters(257 * 8, 8) == 1);
  CHECK(setting_against(Threat::kFaults, {.ranks = 16'384, .ranks_per_voter = 1}).rule.f == 16);
  CHECK_THROWS_AS(setting_against(Threat::kAttackers, {.ranks = 257}), InvalidArgument);
}

TEST_CASE("A threat that cannot be met is refused") {
  CHECK_THROWS_AS(parse_threat("fault"), InvalidArgument);
  CHECK_THROWS_AS(setting_against(Threat::kAttackers, {.ranks = 2}), InvalidArgument);
}

}  // namespace byzccl::threat_test
