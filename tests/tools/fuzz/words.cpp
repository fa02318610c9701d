// SPDX-License-Identifier: MIT
// Fuzzes the store entries that ranks write after a failure. Each input line is one entry, whose
// first byte gives its kind and its author. The lines are also parsed as the ranks' progress after
// a loss.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <sstream>
#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"
#include "csrc/faults/verdict.hpp"
#include "csrc/recovery/progress.hpp"
#include "tests/tools/fuzz/expect.hpp"

namespace {

using namespace byzccl::collective;

constexpr int kRanks = 8;

void check(const FaultReport& report) {
  for (const int peer : report.peers)
    expect(peer >= 0 && peer < kRanks, "a rank that is not there");
  expect(prints(report.detail), report.detail);
  const auto again = parse_fault_report(to_text(report), kRanks);
  expect(again && again->kind == report.kind && again->peers == report.peers &&
             again->everybody == report.everybody,
         "another fault report when it is read again");
}

void check(const Verdict& verdict) {
  for (const int suspect : verdict.suspects) {
    expect(suspect >= 0 && suspect < kRanks, "a suspect that is not there");
  }
  expect(prints(verdict.message), verdict.message);
}

/// A store that returns the next line for each get(), until none are left.
class Lines final : public byzccl::recovery::KeyStore {
 public:
  explicit Lines(const std::string& text) : lines_(text) {}
  std::optional<std::string> get(const std::string&) override {
    std::string line;
    return std::getline(lines_, line) ? std::optional(line) : std::nullopt;
  }
  void put(const std::string&, const std::string&) override {}
  std::string put_first(const std::string&, const std::string& value) override { return value; }
  bool has(const std::vector<std::string>&) override { return false; }
  void remove(const std::vector<std::string>&) override {}

 private:
  std::istringstream lines_;
};

void check_progress(const std::string& text) {
  using namespace byzccl::recovery;
  const std::vector<int> left{0, 1, 2};
  Lines ends(text);
  look_for_ends(ends, {left}, {4, true});
  Lines words(text);
  const std::vector<Progress> of_all = progress_of_all(words, {left}, {4, false});
  try {
    expect(!stands(of_all, {4, false}), "a result stands that this rank lacks");
  } catch (const byzccl::Error& error) {
    expect(prints(error.what()), error.what());
  }
}

}  // namespace

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  const std::string input(reinterpret_cast<const char*>(data), size);
  check_progress(input);
  std::istringstream lines(input);
  Statements words{{{0, {FaultReport::Kind::kGone, {1}}}}, {}};
  std::optional<Verdict> verdict;
  for (std::string line; std::getline(lines, line);) {
    if (line.empty()) continue;
    const int rank = line[0] & (kRanks - 1);
    const int kind = line[0] >> 3 & 3;
    const std::string entry = line.substr(1);
    if (kind == 0) {
      verdict = parse_verdict(entry + "\n" + entry, kRanks);
      if (verdict) check(*verdict);
    } else if (kind == 1) {
      if (const auto answer = parse_answer(entry, kRanks)) words.add(rank, *answer);
    } else if (const auto report = parse_fault_report(entry, kRanks)) {
      check(*report);
      if (rank != 0) words.fault_reports[rank] = *report;
    }
  }
  const std::vector<int> suspects = suspects_of(words, kRanks);
  const std::string text = explain_suspects(suspects, words, std::chrono::seconds(1));
  expect(prints(text), text);
  if (verdict)
    check(contested(*verdict, {suspects, text}, agrees(*verdict, words, 0, kRanks) ? 0 : 1));
  return 0;
}
