// SPDX-License-Identifier: MIT
// Plays the scenarios of many seeds: simulate FIRST:LAST [SECONDS].

#include <iostream>
#include <string>

#include "tests/tools/simulator/figures.hpp"
#include "tests/tools/simulator/promises.hpp"
#include "tests/tools/simulator/seeds.hpp"

namespace byzccl::test {
namespace {

std::string play_seed(std::uint64_t seed, bool tells_all, Figures& figures) {
  const Scenario scenario = scenario_of(seed);
  if (tells_all) std::cout << to_text(scenario) << std::flush;
  const Play result = play(scenario);
  if (tells_all) std::cout << to_text(result);
  std::string broken;
  const std::vector<Breach> breaches = breaches_of(scenario, result);
  for (const Breach& breach : breaches) {
    const std::string_view known = breach.known == nullptr ? "" : breach.known->words;
    broken += line_of(name(breach.promise), breach.how, known, tells_all);
  }
  figures.count(scenario, result, breaches);
  return broken;
}

}  // namespace
}  // namespace byzccl::test

int main(int count, char** arguments) {
  using namespace byzccl::test;
  Figures& figures = make_shared_by_processes<Figures>();
  return play_seeds(
      count, arguments,
      {"make simulate",
       [&](std::uint64_t seed, bool tells_all) { return play_seed(seed, tells_all, figures); },
       [&] { return figures.table(); }});
}
