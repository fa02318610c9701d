// SPDX-License-Identifier: MIT
#include <byzccl/aggregate.hpp>
#include <utility>
#include <vector>

#include "csrc/device/cpu/digest.hpp"
#include "csrc/device/device.hpp"
#include "csrc/pipeline/local_plan.hpp"
#include "csrc/pipeline/local_selection.hpp"

namespace byzccl {
namespace {

/// Fills `report` unless it is null. For short vectors, the report takes much of the time.
void reduce(const Rows& sent, const Rule& rule, void* out, const Caller& caller, Report* report) {
  const auto& [x, d, dtype] = sent;
  const Votes votes = local_votes(x.size(), caller);
  const Plan plan = local_plan(x, d, rule, votes, caller);
  std::vector<const void*> vectors = votes.pick(x);
  if (plan.needs_previous && caller.previous != nullptr &&
      cpu::digest(caller.previous, d, dtype).finite) {
    vectors.push_back(caller.previous);
  }
  const Rows rows{vectors, d, dtype};
  std::vector<int> zeros;  // found first, because `out` may be one of the vectors
  for (const int voter : votes.voters) {
    if (report != nullptr && is_zero(x[voter], d, dtype)) zeros.push_back(voter);
  }
  const auto device = make_cpu_device();
  Phases phases;
  const Selection selection = decide_locally(plan, votes, rows, *device, phases);
  if (out != nullptr && d > 0) {
    const Timed timed(phases.combine);
    device->combine(plan, selection.decision(), rows, out);
  }
  if (report == nullptr) return;
  phases.describe_local(*report);
  selection.describe(rule, *device, *report);
  report->zeros = std::move(zeros);
}

}  // namespace

Report explain(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, const Caller& caller) {
  Report report;
  report.algorithm = "local";
  report.d = d;
  reduce({x, d, dtype}, rule, out, caller, &report);
  return report;
}

void aggregate(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, const Caller& caller) {
  check_output(out, d);
  reduce({x, d, dtype}, rule, out, caller, nullptr);
}

}  // namespace byzccl
