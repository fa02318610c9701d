// SPDX-License-Identifier: MIT
// Simulates groups that continue without lost ranks: simulate_losses FIRST:LAST [SECONDS].

#include <algorithm>
#include <array>
#include <atomic>
#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <iostream>
#include <string>

#include "tests/tools/simulator/losses/loss_promises.hpp"
#include "tests/tools/simulator/seeds.hpp"

namespace byzccl::test {
namespace {

/// Counts how groups continued after losses, by kind of bad rank. May be placed in memory that
/// processes share.
class LossFigures {
 public:
  void count(const LossScenario& scenario, const LossPlay& play,
             const std::vector<LossBreach>& breaches);
  /// The counts as a Markdown table.
  std::string table() const;

 private:
  enum Row : std::uint8_t { kNobody, kStops, kMessages, kSeveralStop, kSeveral, kRows };
  enum Column : std::uint8_t { kScenarios, kAll, kFewer, kWithout, kNone, kWeak, kColumns };
  static Row row_of(const LossScenario& scenario);

  std::array<std::array<std::atomic<std::uint64_t>, kColumns>, kRows> rows_ = {};
};

LossFigures::Row LossFigures::row_of(const LossScenario& scenario) {
  const auto& villains = scenario.group.villains;
  if (villains.empty()) return kNobody;
  const bool stop = std::all_of(villains.begin(), villains.end(), [&](const Villain& villain) {
    return scenario.only_stops(villain.rank);
  });
  if (villains.size() > 1) return stop ? kSeveralStop : kSeveral;
  return stop ? kStops : kMessages;
}

void LossFigures::count(const LossScenario& scenario, const LossPlay& play,
                        const std::vector<LossBreach>& breaches) {
  auto& row = rows_[row_of(scenario)];
  ++row[kScenarios];
  std::size_t fewest = static_cast<std::size_t>(scenario.group.n);
  int honest = 0;
  int on = 0;
  for (int rank = 0; rank < scenario.group.n; ++rank) {
    if (scenario.group.villain(rank) != nullptr) continue;
    const Ending& last = play.play.endings[static_cast<std::size_t>(rank)].back();
    ++honest;
    if (last.kind == Ending::Kind::kLost) continue;
    ++on;
    fewest = std::min(fewest, last.among.size());
  }
  if (on == 0) {
    ++row[kNone];
  } else if (on < honest) {
    ++row[kWithout];
  } else {
    ++row[fewest < static_cast<std::size_t>(scenario.group.n) ? kFewer : kAll];
  }
  if (std::any_of(breaches.begin(), breaches.end(),
                  [](const LossBreach& breach) { return !breach.known.empty(); })) {
    ++row[kWeak];
  }
}

std::string LossFigures::table() const {
  constexpr const char* kNames[kRows] = {"nobody is bad", "one stops, or is late",
                                         "messages of one go wrong", "several stop, or are late",
                                         "several are bad"};
  std::string text =
      "| bad ranks | groups | nobody lost | all honest ones go on | some of them | none | by a "
      "known "
      "weakness |\n|---|---:|---:|---:|---:|---:|---:|\n";
  for (std::size_t row = 0; row < kRows; ++row) {
    text += concat("| ", kNames[row], " |");
    for (const auto& cell : rows_[row]) text += concat(" ", cell.load(), " |");
    text += "\n";
  }
  return text;
}

std::string play_seed(std::uint64_t seed, bool tells_all, LossFigures& figures) {
  LossScenario scenario = loss_scenario_of(seed);
  for (Call& call : scenario.group.calls) {
    call.has_layout = seed % 2 == 1 && scenario.group.options.algorithm == Algorithm::kSharded;
  }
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
