// SPDX-License-Identifier: MIT
// Tests which ranks continue, in the setting against attackers, when some alter their messages or
// accuse an honest rank together.

#include <algorithm>
#include <byzccl/threat.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "csrc/faults/ranks.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/recovery/members.hpp"
#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "tests/tools/simulator/losses/loss_promises.hpp"

namespace byzccl::test::deceit_test {
namespace {

using collective::contains;
using Kind = collective::FaultReport::Kind;
using Ranks = std::vector<int>;

constexpr std::size_t kCalls = 3;
constexpr std::int64_t kTile = 1024;

LossScenario guarded(int n, Algorithm algorithm, std::int64_t d, int seed) {
  const Setting setting = setting_against(Threat::kAttackers, {.ranks = n});
  Scenario group{.seed = static_cast<std::uint64_t>(seed), .n = n, .options = setting.options};
  group.options.algorithm = algorithm;
  group.options.timeout = std::chrono::seconds(1);
  group.latest = seed % 2 * group.options.timeout / 3;
  group.calls.assign(kCalls, {.rule = to_text(setting.rule), .adds = {d}});
  return {.group = group};
}

void add_deceit(LossScenario& scenario, int rank, const std::string& attack, std::size_t first) {
  scenario.group.villains.push_back({.rank = rank});
  scenario.deceits[rank] = {Attack::parse(attack), first};
}

/// Checks every promise, and that the ranks which are left finish. Returns the others.
/// @param first  no rank may be lost before this call
Ranks lost_in(const LossScenario& scenario, std::size_t first) {
  const LossPlay result = play(scenario);
  CAPTURE(to_text(scenario), to_text(result));
  for (const LossBreach& breach : breaches_of(scenario, result)) {
    FAIL_CHECK(breach.promise << ": " << breach.how);
  }
  const auto& endings = result.play.endings;
  const auto has_finished = [](const std::vector<Ending>& calls) {
    return calls.size() == kCalls && calls.back().kind == Ending::Kind::kDone;
  };
  const auto finished = std::ranges::find_if(endings, has_finished);
  REQUIRE(finished != endings.end());
  if (first > 0) CHECK(std::ssize(finished->at(first - 1).among) == scenario.group.n);
  const Ranks& left = finished->back().among;
  for (const int rank : left) CHECK(has_finished(endings[static_cast<std::size_t>(rank)]));
  return recovery::Members{scenario.group.n, left}.lost();
}

TEST_CASE("f ranks that alter their messages to more than f peers are lost alone") {
  const int n = GENERATE(4, 5, 8);
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string attack = GENERATE("tamper", "equivocate");
  for (int rank = 0; rank < n; rank += stride(3)) {
    for (const std::size_t first : {0, 2}) {
      LossScenario scenario = guarded(n, algorithm, n * kTile, rank);
      const Ranks bad = n == 8 && rank > 0 ? Ranks{0, rank} : Ranks{rank};
      for (const int one : bad) add_deceit(scenario, one, attack, first);
      // What a relay alters is sent again by its source.
      const bool is_repaired = algorithm == Algorithm::kRing && attack == "tamper";
      const Ranks lost = lost_in(scenario, first);
      CAPTURE(to_text(scenario), lost);
      if (attack == "equivocate" && bad.size() == 2) {
        // The second may be found in the short exchange after the first is lost, and then takes an
        // accuser along: that exchange has a single owner, and no f.
        CHECK((std::ranges::includes(lost, bad) && lost.size() <= 3));
      } else {
        CHECK(lost == (is_repaired ? Ranks{} : bad));
      }
    }
  }
}

// The last rank owns all of a short vector, so no other rank sees the altered one.
TEST_CASE("a rank that only one peer contradicts is lost with that peer") {
  const int n = GENERATE(5, 8);
  LossScenario scenario = guarded(n, Algorithm::kSharded, kTile, n);
  add_deceit(scenario, n - 2, "equivocate", 1);
  CHECK(lost_in(scenario, 1) == Ranks{n - 2, n - 1});
}

TEST_CASE("two of four ranks do not continue without a rank and its only accuser") {
  LossScenario scenario = guarded(4, Algorithm::kSharded, kTile, 0);
  add_deceit(scenario, 2, "equivocate", 0);
  const LossPlay result = play(scenario);
  for (const std::vector<Ending>& calls : result.play.endings) {
    CHECK(calls.front().message.starts_with("more than half of 4 ranks must be left, got 2"));
  }
}

template <Kind kind>
void accuse_rank_0(Culprit& culprit, FaultyTransport& rank, Letter letter) {
  collective::FaultReport report{kind, {0}, "noise"};
  if (kind == Kind::kContradicted) report.peers.push_back(rank.rank());
  rank.store().put(collective::fault_report_key(rank.rank()), to_text(report));
  culprit.hold_back(std::move(letter));
  pause_for(culprit.limit() / 2);  // for the accomplice to write its report
  rank.die();
}

TEST_CASE("f ranks that accuse an honest one together lose one of their own with it") {
  const Fault slander{"accuses rank 0", Fault::Of::kStore,
                      GENERATE(&accuse_rank_0<Kind::kLied>, &accuse_rank_0<Kind::kContradicted>)};
  // The odd exchanges are the short ones, whose rule has no f.
  for (int exchange = 0; exchange < 4; ++exchange) {
    LossScenario scenario = guarded(8, Algorithm::kSharded, kTile, 2 * exchange);
    for (const int rank : {3, 5}) {
      scenario.group.villains.push_back(
          {.rank = rank, .fault = &slander, .aim = {.step = exchange}});
    }
    CHECK(play(scenario).play.endings[0].back().suspects == Ranks{0, 3});
    CHECK(contains(lost_in(scenario, 0), 3));
  }
}

}  // namespace
}  // namespace byzccl::test::deceit_test
