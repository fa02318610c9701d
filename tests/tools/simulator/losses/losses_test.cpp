// SPDX-License-Identifier: MIT
// Tests the recovery from lost ranks, including seeds that once exposed bugs and the determinism
// that `make simulate-losses` relies on.

#include <chrono>
#include <cstdint>
#include <string>
#include <string_view>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/tools/simulator/losses/loss_promises.hpp"

namespace byzccl::test::losses_test {
namespace {

TEST_CASE("a seed loses the same ranks in the same way each time") {
  for (std::uint64_t seed = 0; seed < 20; ++seed) {
    const LossScenario scenario = loss_scenario_of(seed);
    CHECK(to_text(play(scenario)) == to_text(play(scenario)));
  }
}

/// Rank 2 dies, and another rank misbehaves during the rendezvous of the survivors.
LossScenario second_loss(const Lie& lie, std::uint64_t seed) {
  LossScenario scenario = loss_scenario_of(seed);
  scenario.group.n = 5 + static_cast<int>(seed % 3);
  const int liar = seed % 2 == 0 ? 0 : 4;
  scenario.group.villains = {
      {.rank = 2, .halt = Halt{static_cast<int>(seed % 40), Halt::Then::kDies}}, {.rank = liar}};
  scenario.lies = {{liar, {&lie}}};
  return scenario;
}

/// n honest ranks with a timeout of one second.
LossScenario plain_group(int n, std::uint64_t seed) {
  LossScenario scenario{.group = {.seed = seed, .n = n}};
  scenario.group.options.fused = Fused::kNever;
  scenario.group.options.timeout = std::chrono::seconds(1);
  return scenario;
}

void check(const LossScenario& scenario) {
  const LossPlay result = play(scenario);
  for (const LossBreach& breach : breaches_of(scenario, result)) {
    CAPTURE(to_text(scenario), to_text(result), breach.promise, breach.how);
    CHECK(!breach.known.empty());
  }
}

TEST_CASE("a rank dies when some have a message of it, and all others go on alike") {
  for (const bool newcomer : {false, true}) {
    for (int exchange = 0; exchange < 6; ++exchange) {
      for (const Part part : {Part::kRelayed, Part::kCount}) {
        for (std::uint64_t seed = 0; seed < 9; ++seed) {
          LossScenario scenario = plain_group(4, seed);
          Scenario& group = scenario.group;
          group.options.algorithm = part == Part::kRelayed ? Algorithm::kRing : Algorithm::kSharded;
          group.latest = group.options.timeout / 3;
          group.calls.assign(3, {.rule = "trimmed_mean(f=1)", .adds = {1}});
          group.villains = {{.rank = 3,
                             .fault = &fault("dies"),
                             .aim = {.step = exchange, .part = part, .peers = 1u << seed % 3}}};
          if (newcomer) scenario.newcomer = std::chrono::milliseconds(0);
          check(scenario);
        }
      }
    }
  }
}

// After the last call, no later header reveals that a rank kept a result which the others
// recomputed.
TEST_CASE("a rank dies in the last call, and a liar cannot part the results of the others") {
  for (const Lie& lie : all_lies()) {
    if (lie.word != "progress" && lie.word != "left") continue;
    for (std::uint64_t seed = 0; seed < 40; seed += stride(7)) {
      LossScenario scenario = plain_group(7, seed);
      Scenario& group = scenario.group;
      group.options.algorithm = Algorithm::kSharded;
      group.calls.assign(1, {.rule = "trimmed_mean(f=1)", .adds = {1}});
      const Aim aim{
          .step = static_cast<int>(seed % 2), .part = Part::kCount, .peers = 1u << seed / 2 % 6};
      group.villains = {{.rank = 6, .fault = &fault("dies"), .aim = aim}, {.rank = 3}};
      scenario.lies = {{3, {&lie}}};
      check(scenario);
    }
  }
  for (const std::uint64_t seed : {3070712, 3100441, 3114704}) check(loss_scenario_of(seed));
}

// Some ranks already know that they are too few for the rule, and would continue with the next
// call.
TEST_CASE("a rank is lost in a call that is refused, and all others stay in step") {
  for (int turns = 0; turns < 60; ++turns) {
    LossScenario scenario = plain_group(5, static_cast<std::uint64_t>(turns));
    Scenario& group = scenario.group;
    group.calls.assign(1 + group.seed % 2, {.rule = "krum(f=2)", .adds = {1}});
    const Aim aim{.part = turns % 3 == 0 ? Part::kHeader : Part::kEcho, .peers = 1u << turns % 4};
    group.villains = {{.rank = 4, .fault = &fault(turns % 5 < 3 ? "dies" : "stops"), .aim = aim}};
    check(scenario);
  }
}

TEST_CASE("a mistake that all ranks make reaches the caller as it is") {
  const auto [rule, says] = GENERATE(table<std::string, std::string>(
      {{"krum(f=1)", "krum needs n >= 2 f + 3, got n = 4, f = 1"}, {"monna(f=1)", "monna"}}));
  LossScenario scenario = plain_group(4, 0);
  scenario.group.calls.assign(1, {.rule = rule, .adds = {1}});
  const std::string message = play(scenario).play.endings[0][0].message;
  CAPTURE(message);
  CHECK((message.starts_with(says) && !message.ends_with("lost")));
}

// A rank that rejects a call does not wait, so it may be several calls ahead of the others.
TEST_CASE("a rank is lost in a call that fails by a mistake, and all others stay in step") {
  for (int turns = 0; turns < 240; turns += stride(11)) {
    LossScenario scenario = plain_group(7, static_cast<std::uint64_t>(turns));
    Scenario& group = scenario.group;
    group.calls.assign(5, {.rule = "trimmed_mean(f=1)", .adds = {1}});
    const auto kind = turns % 2 == 0 ? Mistake::Kind::kRefusal : Mistake::Kind::kOtherRule;
    const auto first = static_cast<std::size_t>(turns / 2 % 2);
    scenario.mistakes = {{turns % 7, first, kind}, {turns % 7, first + 1, kind}};
    const Aim aim{.step = turns / 4 % 4,
                  .part = turns % 3 == 0   ? Part::kHeader
                          : turns % 3 == 1 ? Part::kEcho
                                           : Part::kAccount,
                  .peers = 1u << turns % 5};
    group.villains = {{.rank = 6, .fault = &fault("dies"), .aim = aim}};
    if (turns >= 120) {  // a second loss, possibly while the call is repeated
      group.villains.push_back({.rank = 5, .halt = Halt{3 * (turns - 120), Halt::Then::kDies}});
    }
    check(scenario);
  }
}

TEST_CASE("a liar fails the exchange after a result as a rank dies, and the others stay in step") {
  for (std::uint64_t seed = 0; seed < 30; ++seed) {
    LossScenario scenario = plain_group(7, seed);
    Scenario& group = scenario.group;
    group.calls.assign(4, {.rule = "trimmed_mean(f=1)", .adds = {1}});
    scenario.mistakes = {{5, 0, Mistake::Kind::kAfterwards}};
    const Aim aim{.step = 1, .part = Part::kAccount, .peers = 1u << seed % 5};
    group.villains = {{.rank = 6, .fault = &fault("dies"), .aim = aim}};
    check(scenario);
  }
}

// The second rank may pause during the verdict on the first, resume after being blamed, or be
// missed by only some ranks.
TEST_CASE("two ranks stop at about the same time, and all others go on") {
  using Then = Halt::Then;
  for (const Then first : {Then::kDies, Then::kGoesOnLate}) {
    for (const Then second : {Then::kGoesOn, Then::kDies}) {
      for (int turns = 0; turns < 100; turns += stride(7)) {
        LossScenario scenario = plain_group(5, static_cast<std::uint64_t>(turns));
        Scenario& group = scenario.group;
        group.options.algorithm = turns % 2 == 0 ? Algorithm::kRing : Algorithm::kSharded;
        group.latest = turns % 3 * group.options.timeout / 6;
        group.calls.assign(1, {.rule = "median", .adds = {1}});
        group.villains = {{.rank = 1, .halt = Halt{5 + turns / 10, first}},
                          {.rank = 3, .halt = Halt{5 + turns % 10, second}}};
        check(scenario);
      }
    }
  }
  for (const std::uint64_t seed : {3012742, 3025359, 3027195}) check(loss_scenario_of(seed));
}

// The rank finds no verdict yet. If it wrote its report after one appeared, some ranks would
// contest that verdict.
TEST_CASE("a rank wakes up just before it is named, and all others go on") {
  check(loss_scenario_of(4002549));
}

TEST_CASE("a rank is stopped and named while it writes its answer, and all others go on") {
  check(loss_scenario_of(4055188));
}

// The failure propagates from rank to rank, and the last rank must still reach the rendezvous in
// time.
TEST_CASE("a rank of a long ring dies, and all others go on") { check(loss_scenario_of(3052791)); }

// At that moment some ranks have given up on the rendezvous, and others have not.
TEST_CASE("a rank that comes as the time is up, or right after, does not stop the others") {
  for (const Lie& lie : all_lies()) {
    if (lie.name.find("as the time is up") == std::string_view::npos &&
        lie.name != "comes a little too late") {
      continue;
    }
    for (std::uint64_t seed = 0; seed < 100; seed += stride(7)) check(second_loss(lie, seed));
  }
}

TEST_CASE("whatever a rank says while the others meet, they keep their promises") {
  for (const Lie& lie : all_lies()) {
    for (std::uint64_t seed = 0; seed < 5; seed += stride(3)) check(second_loss(lie, seed));
  }
}

}  // namespace
}  // namespace byzccl::test::losses_test
