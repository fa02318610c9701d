// SPDX-License-Identifier: MIT
#include "tests/tools/simulator/losses/loss_figures.hpp"

#include <algorithm>
#include <byzccl/error.hpp>

namespace byzccl::test {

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

}  // namespace byzccl::test
