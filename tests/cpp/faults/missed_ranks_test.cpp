// SPDX-License-Identifier: MIT
// Tests ranks that have answered but are reported as late or disconnected: one report is not
// enough.

#include "csrc/faults/missed_ranks.hpp"

#include <chrono>
#include <map>
#include <vector>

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
