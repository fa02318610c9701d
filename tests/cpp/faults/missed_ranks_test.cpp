// SPDX-License-Identifier: MIT
// Tests ranks that have answered but are reported as late or disconnected: one report is not
// enough.

#include "csrc/faults/missed_ranks.hpp"

#include <chrono>
#include <map>
#include <vector>

#include "csrc/faults/verdict.hpp"
#include "support/catch.hpp"

namespace byzccl::collective::missed_ranks_test {
namespace {

using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;

TEST_CASE("a rank that answers is late if two say so, and is named with one that says so alone") {
  FaultReports fault_reports = {{0, {Kind::kTimedOut, {1}}}, {3, {Kind::kGone, {0}}}};
  const std::map<int, Presence> present = {{1, Presence::kHere}, {2, Presence::kWaits}};
  CHECK(suspects_of({fault_reports, present}, 4) == Ranks{0, 1});
  CHECK(explain_suspects({0, 1}, {fault_reports, present}, std::chrono::seconds(1)) ==
        "rank 0 says that rank 1 did not answer within 1 s; rank 1 says that it is there");
  CHECK(suspects_of({fault_reports, present, false, {{2, 1}}}, 4) == Ranks{1});
  CHECK(suspects_of({fault_reports, present, false, {{1, 2}}}, 4).empty());  // 1 was waiting too
  fault_reports[3] = {Kind::kTimedOut, {1}};
  CHECK(suspects_of({fault_reports, present}, 4) == Ranks{1});
  const FaultReports of_two = {{0, {Kind::kTimedOut, {1}}}};
  CHECK(suspects_of({of_two, {{1, Presence::kHere}}}, 2) == Ranks{1});  // no other rank can confirm
}

TEST_CASE("a dispute stays open until a rank that waits in the same batch has reported") {
  Statements words{{{1, {Kind::kTimedOut, {0}, "", true}}}, {}};
  words.fault_reports[1].has_waited = true;
  words.add(0, {Presence::kHere});
  words.add(2, {Presence::kWaits, 1});
  CHECK_FALSE(may_be_decided({0, 1}, words));
  words.fault_reports[1].peers = {0, 2};
  REQUIRE(suspects_of(words, 3) == Ranks{0, 1});
  CHECK(may_be_decided({0, 1}, words));
  words.present.erase(2);
  words.fault_reports[2] = {Kind::kTimedOut, {0, 1}, "", true};
  CHECK(suspects_of(words, 3) == Ranks{0});
}

TEST_CASE("a rank that admits being behind is named alone, whichever way it says so") {
  const FaultReport on_all{.kind = Kind::kTimedOut, .peers = {}, .everybody = true};
  const FaultReport accusation = GENERATE(false, true) ? on_all : FaultReport{Kind::kTimedOut, {1}};
  const bool has_failed = GENERATE(false, true);
  Statements words{{{0, accusation}, {2, {Kind::kGone, {0}}}}, {}};
  if (has_failed) {
    FaultReport own = on_all;
    own.is_behind = true;
    words.fault_reports[1] = parse_fault_report(to_text(own), 3).value();
  } else {
    words.add(1, parse_answer(to_text(Answer{.is_behind = true}), 3).value());
  }
  CHECK(suspects_of(words, 3) == Ranks{1});
  CHECK(explain_suspects({1}, words, std::chrono::seconds(1)) ==
        "rank 1 did not answer within 1 s, and says that its device is behind");
  for (const auto& entry : words.fault_reports) CHECK(agrees({{1}, ""}, words, entry.first, 3));
}

TEST_CASE("being behind is no fault if it keeps nobody waiting, or another rank has failed") {
  Statements words{{{0, {.kind = Kind::kTimedOut, .peers = {}, .everybody = true}}}, {}};
  words.add(1, {.is_behind = true});
  CHECK(suspects_of(words, 3) == Ranks{2});  // which is silent
  words.add(2, {Presence::kHere});
  FaultReport& report = words.fault_reports[0];
  SECTION("the timeout follows a verdict") { report.after_verdict = true; }
  SECTION("the rank that times out is behind too") { report.is_behind = true; }
  SECTION("it is no timeout") { report.kind = Kind::kGone; }
  CHECK(suspects_of(words, 3).empty());
  CHECK_FALSE(agrees({{1}, ""}, words, 0, 3));
}

TEST_CASE("a rank cannot have another named by admitting that it is behind itself") {
  Statements words{{{0, {.kind = Kind::kTimedOut, .peers = {1}, .is_behind = true}}}, {}};
  for (const int rank : {1, 2}) words.add(rank, {Presence::kHere});
  CHECK(suspects_of(words, 3) == Ranks{0, 1});
}

TEST_CASE("a rank that judges closes its connections, so one that is gone then may have") {
  FaultReports fault_reports = {{0, {Kind::kGone, {1}}}, {2, {Kind::kGone, {1}}}};
  const std::map<int, Presence> present = {{1, Presence::kHere}, {3, Presence::kWaits}};
  CHECK(suspects_of({fault_reports, present}, 4) == Ranks{1});
  fault_reports[2].after_verdict = true;
  CHECK(suspects_of({fault_reports, present}, 4).empty());
}

TEST_CASE("a rank that waited itself is not late, though it fails after the verdict") {
  const FaultReports fault_reports = {{0, {Kind::kTimedOut, {1}}},
                                      {1, {Kind::kGone, {0}, "", false, true}},
                                      {2, {Kind::kTimedOut, {1}}}};
  CHECK(suspects_of({fault_reports, {{3, Presence::kWaits}}}, 4) == Ranks{1});
  CHECK(suspects_of({fault_reports, {{1, Presence::kWaits}, {3, Presence::kWaits}}}, 4).empty());
}

TEST_CASE("a rank that waited itself is not late, though it fails before it can answer") {
  // Rank 2 kept rank 1 waiting, closed its connection, and claims that it waits for rank 1.
  Statements words{{{0, {Kind::kTimedOut, {1}}}, {1, {Kind::kGone, {2}}}}, {}};
  words.add(2, {Presence::kWaits, 1});
  CHECK(suspects_of(words, 3) == Ranks{1});  // like a rank that has woken up late
  words.fault_reports[1].has_waited = true;
  CHECK(suspects_of(words, 3).empty());
}

TEST_CASE("where nobody is named, the error says for whom ranks have waited longest") {
  Statements words{{{0, {Kind::kTimedOut, {2}}}}, {}};
  words.add(1, {Presence::kHere});
  words.add(2, {Presence::kWaits, -1, 1});
  REQUIRE(suspects_of(words, 3).empty());
  CHECK(explain_suspects({}, words, std::chrono::seconds(1)) ==
        "rank 0 lost rank 2; rank 2 has waited longest for rank 1");
}

TEST_CASE("a rank that answers is not gone, whatever one other rank says") {
  FaultReports fault_reports = {{0, {Kind::kGone, {1}}}};
  CHECK(suspects_of({fault_reports, {{1, Presence::kHere}}}, 3).empty());
  CHECK(suspects_of({fault_reports, {}}, 3) == Ranks{1});
  fault_reports[2] = {Kind::kGone, {1}};
  CHECK(suspects_of({fault_reports, {{1, Presence::kHere}}}, 3) == Ranks{1});
  CHECK(suspects_of({fault_reports, {{1, Presence::kWaits}}}, 3).empty());
}

TEST_CASE("ranks that have waited for half of the timeout only confirm what another one says") {
  Statements words{{{1, {Kind::kGone, {2}}}}, {}};
  words.add(0, {Presence::kHere});
  for (const int rank : {2, 3}) words.add(rank, {Presence::kWaits, 0, 0});
  CHECK(suspects_of(words, 4).empty());
  CHECK(words.slowest == std::map<int, int>{{2, 0}, {3, 0}});
  words.fault_reports[1] = {Kind::kTimedOut, {0}};
  CHECK(suspects_of(words, 4) == Ranks{0});
}

}  // namespace
}  // namespace byzccl::collective::missed_ranks_test
