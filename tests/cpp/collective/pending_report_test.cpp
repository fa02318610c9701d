// SPDX-License-Identifier: MIT
// Tests that the ranks' counts of NaN columns are added up, and that impossible counts are
// rejected.

#include "csrc/collective/pending_report.hpp"

#include <byzccl/error.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/transport.hpp>
#include <cstdint>
#include <limits>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::pending_report_test {
namespace {

struct Case {
  std::vector<std::int64_t> counts;
  std::int64_t sum;
  int liar;  // -1: none
};

TEST_CASE("a count of NaN columns that cannot be is thrown by name, and -1 where it is read late") {
  constexpr std::int64_t kMost = std::numeric_limits<std::int64_t>::max();
  const auto c = GENERATE(Case{{0, 0, 0}, 0, -1}, Case{{3, 0, 7}, 10, -1}, Case{{3, 0, 8}, -1, 2},
                          Case{{0, -1, 1}, -1, 1}, Case{{10, kMost, 0}, -1, 1});
  const auto device = make_cpu_device();
  const Rule rule = Rule::parse("median");
  const Plan median = plan(rule, 3);
  collective::PendingReport pending_report{
      rule,
      {median, plain_votes(median.ranks), allocate_zeros(*device, rules::decision_bytes(median))},
      10,
      nullptr};
  pending_report.nan_columns = device->allocate(c.counts.size() * sizeof(std::int64_t));
  device->copy(pending_report.nan_columns.get(), c.counts.data(),
               c.counts.size() * sizeof(std::int64_t));

  int liar = -1;
  try {
    const std::int64_t sum = pending_report.count_nan_columns(*device);
    CHECK(sum == c.sum);
  } catch (const ProtocolError& error) {
    liar = error.peer();
  }
  CHECK(liar == c.liar);
  Report report;
  pending_report.read(*device, report);
  CHECK(report.nan_columns == c.sum);
}

}  // namespace
}  // namespace byzccl::pending_report_test
