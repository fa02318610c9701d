// SPDX-License-Identifier: MIT
// A failed rank reads the reports and answers of the others from the store.

#include "csrc/faults/report_reader.hpp"

#include <byzccl/local_transport.hpp>
#include <chrono>
#include <map>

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

}  // namespace
}  // namespace byzccl::collective::report_reader_test
