// SPDX-License-Identifier: MIT
// Runs the scenarios of many seeds: simulate FIRST:LAST [SECONDS].

#include <algorithm>
#include <array>
#include <atomic>
#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <iostream>
#include <set>
#include <string>
#include <vector>

#include "tests/tools/simulator/promises.hpp"
#include "tests/tools/simulator/seeds.hpp"

namespace byzccl::test {
namespace {

/// Counts how the calls of honest ranks ended, by kind of bad rank. May be placed in memory that
/// processes share.
class Figures {
 public:
  void count(const Scenario& scenario, const Play& play, const std::vector<Breach>& breaches);
  /// The counts as a Markdown table.
  std::string table() const;

 private:
  enum Column : std::uint8_t { kScenarios, kDone, kMismatch, kNamed, kNobody, kColumns };
  static constexpr std::size_t kMostRows = 100;

  std::array<std::array<std::atomic<std::uint64_t>, kColumns>, kMostRows> rows_ = {};
  std::array<std::atomic<std::uint64_t>, 20> weaknesses_ = {};
};

// The table's rows are: no bad rank, several bad ranks, and then one row for each kind of Halt,
// each Whim and each Fault of a single bad rank.
constexpr std::size_t kNobodyBad = 0;
constexpr std::size_t kSeveral = 1;
constexpr std::size_t kHalts = 2;
constexpr const char* kHaltNames[] = {"stops anywhere", "is killed anywhere",
                                      "stops anywhere, half the timeout",
                                      "stops anywhere, longer than the timeout"};
constexpr std::size_t kWhims = kHalts + std::size(kHaltNames);

std::size_t row_of(const Scenario& scenario, const Play& play) {
  if (scenario.villains.empty()) return kNobodyBad;
  if (scenario.villains.size() > 1) return kSeveral;
  const Villain& villain = scenario.villains.front();
  if (villain.halt) return kHalts + static_cast<std::size_t>(villain.halt->then);
  if (play.culprits[static_cast<std::size_t>(villain.rank)]->struck()) {
    return kWhims + all_whims().size() + (villain.fault - all_faults().data());
  }
  if (villain.whim == nullptr) return kNobodyBad;  // the targeted message was never sent
  return kWhims + (villain.whim - all_whims().data());
}

std::string name_of(std::size_t row) {
  if (row == kNobodyBad) return "nobody is bad";
  if (row == kSeveral) return "two or more are bad";
  if (row < kWhims) return kHaltNames[row - kHalts];
  row -= kWhims;
  if (row < all_whims().size()) return std::string(all_whims()[row].name);
  return std::string(all_faults()[row - all_whims().size()].name);
}

void Figures::count(const Scenario& scenario, const Play& play,
                    const std::vector<Breach>& breaches) {
  auto& row = rows_[row_of(scenario, play)];
  ++row[kScenarios];
  for (int rank = 0; rank < scenario.n; ++rank) {
    if (scenario.villain(rank) != nullptr) continue;
    for (const Ending& ending : play.endings[static_cast<std::size_t>(rank)]) {
      if (ending.kind == Ending::Kind::kDone) ++row[kDone];
      if (ending.kind == Ending::Kind::kMismatch) ++row[kMismatch];
      if (ending.kind != Ending::Kind::kLost) continue;
      ++row[ending.suspects.empty() ? kNobody : kNamed];
      break;  // later calls fail in the same way
    }
  }
  std::set<const Weakness*> seen;
  for (const Breach& breach : breaches) seen.insert(breach.known);
  for (const Weakness* const weakness : seen) {
    if (weakness != nullptr) ++weaknesses_[weakness - weaknesses().data()];
  }
}

std::string Figures::table() const {
  std::string text =
      "| one rank | scenarios | results | MismatchError | TransportError | names nobody |\n"
      "|---|---:|---:|---:|---:|---:|\n";
  const std::size_t rows = kWhims + all_whims().size() + all_faults().size();
  for (std::size_t row = 0; row < rows; ++row) {
    text += concat("| ", name_of(row), " |");
    for (const auto& cell : rows_[row]) text += concat(" ", cell.load(), " |");
    text += "\n";
  }
  text += "\n| known weakness | scenarios |\n|---|---:|\n";
  for (std::size_t i = 0; i < weaknesses().size(); ++i) {
    text += concat("| ", weaknesses()[i].words, " | ", weaknesses_[i].load(), " |\n");
  }
  return text;
}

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
