// SPDX-License-Identifier: MIT
// A failed rank reads the reports and answers of the others from the store.

#include "csrc/faults/report_reader.hpp"

#include <byzccl/local_transport.hpp>
#include <chrono>
#include <map>
#include <vector>

#include "csrc/faults/verdict.hpp"
#include "support/catch.hpp"

namespace byzccl::collective::report_reader_test {
namespace {

using Kind = FaultReport::Kind;

TEST_CASE("the answer of a rank that has failed since counts where a rank is called late") {
  const bool is_called_late = GENERATE(false, true);
  const auto ends = local_transports(3);
  Store& store = ends[1]->store();
  store.put(presence_key(0), to_text(Answer{Presence::kHere}));
  store.put(presence_key(2), to_text(Answer{Presence::kWaits, 0}));
  store.put(fault_report_key(2), to_text(FaultReport{Kind::kGone, {1}}));
  Statements words{{{1, {is_called_late ? Kind::kTimedOut : Kind::kGone, {0}}}}, {}};
  ReportReader(*ends[1], Deadline::min(), std::chrono::seconds(1)).read(words);
  CHECK(words.awaited == (is_called_late ? std::map<int, int>{{2, 0}} : std::map<int, int>{}));
  CHECK(words.present == std::map<int, Presence>{{0, Presence::kHere}});
}

TEST_CASE("the ranks of one voter remain a single accuser when the reports are read again") {
  const auto ends = local_transports(4);
  for (const int accuser : {2, 3}) {
    ends[1]->store().put(fault_report_key(accuser), to_text(FaultReport{Kind::kLied, {0}}));
  }
  Statements words{{{1, {Kind::kGone, {2}}}}, {}};
  words.ranks_per_voter = 2;
  REQUIRE(ReportReader(*ends[1], Deadline::min(), std::chrono::seconds(1)).read_again(words));
  CHECK(suspects_of(words, 4) == std::vector{0, 2});
  CHECK(!agrees({{0}, "a verdict that the accusers have written"}, words, 1, 4));
}

}  // namespace
}  // namespace byzccl::collective::report_reader_test
