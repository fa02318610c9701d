// SPDX-License-Identifier: MIT
// Plays groups that go on without lost ranks: simulate_losses FIRST:LAST [SECONDS].

#include <iostream>
#include <string>

#include "tests/tools/simulator/losses/loss_figures.hpp"
#include "tests/tools/simulator/seeds.hpp"

namespace byzccl::test {
namespace {

std::string play_seed(std::uint64_t seed, bool tells_all, LossFigures& figures) {
  const LossScenario scenario = loss_scenario_of(seed);
  if (tells_all) std::cout << to_text(scenario) << std::flush;
  const LossPlay result = play(scenario);
  if (tells_all) std::cout << to_text(result);
  std::string broken;
  const std::vector<LossBreach> breaches = breaches_of(scenario, result);
  for (const LossBreach& breach : breaches) {
    broken += line_of(breach.promise, breach.how, breach.known, tells_all);
  }
  figures.count(scenario, result, breaches);
  return broken;
}

}  // namespace
}  // namespace byzccl::test

int main(int count, char** arguments) {
  using namespace byzccl::test;
  LossFigures& figures = make_shared_by_processes<LossFigures>();
  return play_seeds(
      count, arguments,
      {"make simulate-losses",
       [&](std::uint64_t seed, bool tells_all) { return play_seed(seed, tells_all, figures); },
       [&] { return figures.table(); }});
}
