// SPDX-License-Identifier: MIT
// Large groups agree on a failure with a few readers, and with a few requests of each other rank.

#include "csrc/faults/large_groups.hpp"

#include <algorithm>
#include <chrono>
#include <functional>
#include <numeric>
#include <optional>
#include <string>
#include <vector>

#include "csrc/communicator/plan_watch.hpp"
#include "csrc/faults/report_reader.hpp"
#include "csrc/faults/verdict.hpp"
#include "support/catch.hpp"
#include "support/judging.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::collective::large_groups_test {
namespace {

using Kind = FaultReport::Kind;
using std::chrono::milliseconds;

constexpr milliseconds kTimeout{600};
constexpr int kFewReads = 100;
const FaultReport kInterrupted{Kind::kTimedOut, {}, {}, true};

/// Ranks on virtual time, whose reads of the store are counted.
struct Job {
  explicit Job(int ranks) : n(ranks), reads(ranks), errors(ranks) {
    ends = test::scripted_group(n, [this](int rank) {
      return test::Script{.store_get = [this, rank](Store& inner, const std::string& key) {
        ++reads[rank];
        if (before_read) before_read(rank, key);
        return inner.get(key);
      }};
    });
  }

  Store& store() const { return ends.front()->store(); }
  void fail(int rank, const Witness& witness) {
    errors[rank] = judge(*ends[rank], witness, kTimeout, concat("rank ", rank));
  }
  /// All ranks that have a report fail at the same time.
  void fail_together(const std::function<std::optional<FaultReport>(int rank)>& report_of) {
    test::run(n, [&](int rank) {
      if (const auto report = report_of(rank)) fail(rank, {*report});
    });
  }
  int readers() const {
    return static_cast<int>(std::ranges::count_if(reads, [](int r) { return r > kFewReads; }));
  }
  void check_all_blame(const std::vector<int>& suspects) const {
    std::set<std::string> messages;
    std::set<std::vector<int>> named;
    for (const auto& error : errors) {
      if (!error) continue;
      messages.insert(error->what());
      named.insert(error->suspects());
    }
    CAPTURE(messages);
    CHECK(messages.size() == 1);
    CHECK(named == std::set<std::vector<int>>{suspects});
  }

  test::Simulation simulation{1};
  int n;
  std::vector<int> reads;
  std::vector<std::optional<TransportError>> errors;
  std::function<void(int rank, const std::string& key)> before_read;
  test::Transports ends;
};

/// Rank 0 is dead, and only the ranks of its row and column have seen that.
std::optional<FaultReport> after_death(int rank) {
  if (rank == 0) return std::nullopt;
  return FaultReport{Kind::kGone, {rank % 8 == 0 || rank < 8 ? 0 : rank % 8}};
}

TEST_CASE("one rank of a large group reads all reports, and all name the dead rank") {
  Job job(GENERATE(128, 512));
  job.fail_together(after_death);
  job.check_all_blame({0});
  CHECK(job.readers() == 1);
  CHECK(std::ranges::max(job.reads) < 2 * job.n);
}

TEST_CASE("the cited witnesses convince a large group of every kind of verdict") {
  struct Case {
    FaultReports reports;
    std::map<int, Answer> answers;
    std::vector<int> suspects;
  };
  const FaultReport late{Kind::kTimedOut, {50}};
  const FaultReport lied{Kind::kLied, {50}, "nonsense"};
  const FaultReport contradicted{Kind::kContradicted, {10, 20, 30, 40, 50}, "they differ"};
  const auto stuck_on = [](int rank) { return Answer{Presence::kWaits, rank, rank, rank}; };
  const std::vector<Case> cases{
      {{{50, {Kind::kGaveUp, {50}, "no memory"}}}, {}, {50}},
      {{{70, late}, {90, late}}, {{50, {}}}, {50}},
      {{{70, late}}, {{50, {}}, {90, stuck_on(50)}}, {50}},
      {{{70, late}}, {{50, {}}}, {50, 70}},
      {{}, {{50, {.is_behind = true}}}, {50}},
      {{{70, lied}, {90, lied}}, {}, {50}},
      {{{70, lied}}, {}, {50, 70}},
      {{{70, contradicted}, {90, contradicted}}, {}, {10, 20, 30, 40, 50}},
      {{{70, contradicted}}, {}, {10, 20, 30, 40, 50, 70}},
      {{}, {{50, stuck_on(70)}, {70, stuck_on(90)}, {90, stuck_on(50)}}, {50, 70, 90}},
      {{}, {}, {}}};
  for (const Case& each : cases) {
    CAPTURE(&each - cases.data());
    Job job(128);
    for (const auto& [rank, own] : each.answers) answer(*job.ends[rank], own);
    job.fail_together([&](int rank) -> std::optional<FaultReport> {
      if (each.answers.contains(rank)) return std::nullopt;
      return each.reports.contains(rank) ? each.reports.at(rank) : kInterrupted;
    });
    job.check_all_blame(each.suspects);
    CHECK(job.readers() == 1);
  }
}

TEST_CASE("readers that stop are replaced, and accept the verdict when they resume") {
  const int stops = GENERATE(1, 3, 4);
  Job job(256);
  std::set<int> stopped;
  job.before_read = [&](int rank, const std::string& key) {
    if (key != fault_report_key(200) || std::ssize(stopped) == stops) return;
    if (stopped.insert(rank).second) pause_for(std::chrono::minutes(1));
  };
  job.fail_together(after_death);
  job.check_all_blame({0});
  CHECK(std::ssize(stopped) == stops);
  if (stops < ReaderElection::kReaders) CHECK(job.readers() == stops + 1);
}

TEST_CASE("a slow store adds only a few readers") {
  Job job(512);
  job.before_read = [](int, const std::string&) { pause_for(milliseconds(8)); };
  job.fail_together(after_death);
  job.check_all_blame({0});
  CHECK(job.readers() == ReaderElection::kReaders);
}

TEST_CASE("no rank of a large group accepts a forged verdict") {
  constexpr int kLiar = 100;
  Job job(128);
  job.store().put(test::kVerdictKey, GENERATE("50 \nit is gone", "0 50 \nboth are", "nonsense"));
  job.store().put("byzccl/witnesses/50", GENERATE("100,100,101", "128", ""));
  job.store().put(fault_report_key(kLiar), to_text(FaultReport{Kind::kGone, {50}, {}, true}));
  job.fail_together([&](int rank) { return rank == kLiar ? std::nullopt : after_death(rank); });
  for (const auto& error : job.errors) {
    if (!error) continue;
    CAPTURE(error->what());
    REQUIRE(error->contested());
    REQUIRE((error->suspects().empty() || error->suspects() == std::vector{0}));
  }
  CHECK(job.errors[8]->suspects() == std::vector{0});
  CHECK(job.readers() == 0);
}

TEST_CASE("with integrity checks, each rank of a large group reads for itself") {
  Job job(128);
  for (int rank = 1; rank < job.n; ++rank) answer(*job.ends[rank], {Presence::kWaits});
  for (const int rank : {1, 2, 3}) job.fail(rank, {.seen = {Kind::kGone, {0}}, .is_checked = true});
  job.check_all_blame({0});
  CHECK(job.readers() == 3);
}

TEST_CASE("16,384 ranks name one dead rank, or thousands") {
  Job job(16'384);
  std::vector<int> dead(GENERATE(1, 4'096));
  std::iota(dead.begin(), dead.end(), 10'000);
  for (int rank = 0; rank < job.n; ++rank) {
    if (!std::ranges::binary_search(dead, rank)) answer(*job.ends[rank], {Presence::kWaits});
  }
  job.fail(7, {{Kind::kTimedOut, dead}});
  for (const int rank : {0, 3'000, 9'999, 16'383}) job.fail(rank, {kInterrupted});
  job.check_all_blame(dead);
  CHECK(job.readers() == 1);
  CHECK(job.reads[7] < 2.1 * job.n);
  CHECK(job.store().get(test::kVerdictKey)->size() < 32 << 10);
}

TEST_CASE("four ranks of a large group find each rank that has not launched a planned call") {
  constexpr int kRanks = 1024;
  const std::set<int> missing{0, 1, 2, 3, 4, 5, 6, 7, 500, 502, kRanks - 1};
  std::multiset<int> found;
  int reads = 0;
  const auto has_begun = [&](int rank) {
    ++reads;
    return !missing.contains(rank);
  };
  for (int rank = 0; rank < kRanks; ++rank) {
    if (missing.contains(rank)) continue;
    for (const int late : StragglerSearch(rank, kRanks).find(kRanks, has_begun)) found.insert(late);
  }
  for (const int rank : missing) CHECK(found.count(rank) == 4);
  CHECK(reads == 4 * kRanks);
}

}  // namespace
}  // namespace byzccl::collective::large_groups_test
