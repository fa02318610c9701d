// SPDX-License-Identifier: MIT
#include <algorithm>
#include <atomic>
#include <byzccl/error.hpp>
#include <byzccl/segments.hpp>
#include <utility>
#include <vector>

#include "csrc/device/cpu/convert.hpp"
#include "csrc/device/cpu/digest.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/pipeline/budget_use.hpp"
#include "csrc/pipeline/history_step.hpp"
#include "csrc/pipeline/local_plan.hpp"
#include "csrc/pipeline/local_selection.hpp"

namespace byzccl {
namespace {

// The elements of all rows that are converted at a time. They stay in the L2 cache.
constexpr std::int64_t kConvertedElements = std::int64_t{1} << 16;
// The number of such blocks that a thread takes at a time.
constexpr std::int64_t kBlocksPerItem = 16;

bool has_finite_previous(const Segment& segment) {
  if (segment.d == 0) return true;
  return segment.previous != nullptr &&
         cpu::digest(segment.previous, segment.d, segment.dtype).finite;
}

/// Replaces the rows that have no weight with kNone, so that they are not converted.
void drop_unselected(const Plan& plan, const rules::Decision& decision, std::vector<int>& rows) {
  for (int i = 0; i < plan.ranks && plan.rows > 0; ++i) {
    bool is_used = false;
    for (int k = 0; k < plan.rows; ++k)
      is_used = is_used || decision.weights[k * plan.ranks + i] != 0;
    if (!is_used) rows[i] = SegmentReader::kNone;
  }
}

/// Device::combine() for each segment that has an output.
void combine_segments(const Plan& plan, const rules::Decision& decision, const Segments& segments,
                      std::vector<int> rows, Device& device) {
  const std::int64_t d = segments.columns();
  if (const auto first = segments.from(0); first.is_plain && first.columns == d) {
    return device.combine(plan, decision, SegmentReader(segments, rows).read(0, d),
                          first.segment.out);
  }
  drop_unselected(plan, decision, rows);
  const std::int64_t used = std::ssize(rows) - std::ranges::count(rows, SegmentReader::kNone);
  const std::int64_t block =
      std::clamp<std::int64_t>(kConvertedElements / (used + 1) / 256, 1, 16) * 256;
  const std::int64_t item_columns = kBlocksPerItem * block;
  std::atomic<std::int64_t> nan_columns{0};
  cpu::parallel((d + item_columns - 1) / item_columns, d * used, [&](std::int64_t item) {
    SegmentReader reader(segments, rows);
    const auto wide = std::make_unique_for_overwrite<double[]>(block);
    rules::Outcome outcome = *decision.outcome;  // Each thread counts its own NaN columns.
    rules::Decision own = decision;
    own.outcome = &outcome;
    const std::int64_t end = std::min(d, (item + 1) * item_columns);
    for (std::int64_t column = item * item_columns, count = 0; column < end; column += count) {
      const auto rest = segments.from(column);
      const Segment& segment = rest.segment;
      count = std::min({rest.columns, end - column, rest.is_plain ? d : block});
      if (segment.out == nullptr) continue;
      void* const out = static_cast<std::byte*>(segment.out) + rest.offset;
      device.combine(plan, own, reader.read(column, count), rest.is_plain ? out : wide.get());
      if (rest.is_plain) continue;
      cpu::from_wide({segment.dtype, segments.dtype(), rest.of(rest.origin), count}, wide.get(),
                     out);
    }
    nan_columns += outcome.nan_columns;
  });
  decision.outcome->nan_columns = nan_columns;
}

/// Runs the filter as a rank of `ring` does.
std::shared_ptr<const Filtered> filter_locally(const Segment& whole, HistoryStep step) {
  const auto device = make_cpu_device();
  const Votes& votes = step.votes();
  step.sketch(*device, {votes.pick(whole.x), whole.d, whole.dtype}, 0, 0);
  Phases unreported;
  const Selection measured = decide_locally(step.measuring(), votes, Segments({&whole, 1}),
                                            votes.voters, *device, unreported);
  const auto* const D = static_cast<const double*>(measured.distances.get());
  const int n = measured.plan.n;
  std::vector<double> pairs(rules::pair_count(n + 1));
  for (int i = 0; i < n; ++i) {
    for (int j = i + 1; j <= n; ++j) pairs[rules::pair_index(i, j, n + 1)] = D[j * n + i];
  }
  return step.decide(pairs, whole.dtype, step.record(1), *device);
}

/// @param history  may be null; otherwise there is one segment
void aggregate_behind(HistoryFilter* history, BudgetUse budget, std::span<const Segment> segments,
                      const Rule& rule, const Caller& caller, Report* report) {
  BYZCCL_CHECK(!segments.empty(), "aggregate needs at least one segment");
  const Segment& first = segments.front();
  Votes votes = local_votes(first.x.size(), caller);
  Plan plan = local_plan(first.x, first.d, rule, votes, caller, cpu_plan);
  for (const Segment& segment : segments.subspan(1)) {
    BYZCCL_CHECK(segment.x.size() == first.x.size(), "every segment must have n = ", first.x.size(),
                 " vectors, got ", segment.x.size());
    check_vectors("aggregate", segment.x, segment.d);
  }
  std::vector<int> zeros;  // found first, because `out` may be one of the vectors
  for (const int voter : votes.voters) {
    const auto zero = [&](const Segment& s) { return is_zero(s.x[voter], s.d, s.dtype); };
    if (report != nullptr && std::ranges::all_of(segments, zero)) zeros.push_back(voter);
  }
  std::shared_ptr<const Filtered> filtered;
  if (history != nullptr) filtered = filter_locally(first, {*history, rule, plan, votes, 0});
  if (filtered) {
    plan = filtered->plan;
    votes = filtered->votes;
  }
  std::vector<int> rows = votes.voters;
  if (plan.needs_previous && std::ranges::all_of(segments, has_finite_previous)) {
    rows.push_back(SegmentReader::kPrevious);
  }
  // An origin cancels in the distance between two vectors, so those are measured without a copy.
  const Segments all(segments, plan.lines == plan.n && !plan.has_pre_aggregations());
  const auto device = budget.use_host();
  budget.count_zeros(static_cast<int>(zeros.size()));
  Phases phases;
  const Selection selection = decide_locally(plan, votes, all, rows, *device, phases, &budget);
  if (std::ranges::any_of(segments, [](const Segment& s) { return s.out != nullptr && s.d > 0; })) {
    const Timed timed(phases.combine);
    // It cancels in a median too. A sum needs it, or its rounding would move a frozen layer.
    const bool is_median = plan.rows == 0 && plan.window.kind == WindowKind::kMedian;
    combine_segments(plan, selection.decision(), Segments(segments, is_median), std::move(rows),
                     *device);
  }
  if (report == nullptr) return;
  *report = {};
  report->algorithm = "local";
  report->d = all.columns();
  phases.describe_local(*report);
  selection.describe(rule, *device, *report);
  if (filtered) filtered->describe(*report);
  report->zeros = std::move(zeros);
}

}  // namespace

void aggregate_segments(std::span<const Segment> segments, const Rule& rule, const Caller& caller,
                        Report* report) {
  aggregate_behind(nullptr, BudgetUse(), segments, rule, caller, report);
}

Report aggregate_with_history(std::span<const void* const> x, std::int64_t d, DType dtype,
                              const Rule& rule, HistoryFilter& history, void* out,
                              const Caller& caller) {
  BYZCCL_CHECK(std::ssize(x) <= kMaxVectors, "a history filter takes at most ", kMaxVectors,
               " vectors, got ", x.size());
  BYZCCL_CHECK(!row_of(rule.kind).needs_own, to_text(rule),
               " needs the caller's own vector, which a history filter may leave out");
  const Segment whole[] = {{x, d, dtype, out, caller.previous}};
  Report report;
  aggregate_behind(&history, BudgetUse(), whole, rule, caller, &report);
  return report;
}

Report aggregate_with_budget(std::span<const void* const> x, std::int64_t d, DType dtype,
                             const Rule& rule, std::shared_ptr<StepBudget> budget, void* out,
                             const Caller& caller) {
  BYZCCL_CHECK(std::ssize(x) <= kMaxVectors, "a step's budget takes at most ", kMaxVectors,
               " vectors, got ", x.size());
  const Segment whole[] = {{x, d, dtype, out, caller.previous}};
  Report report;
  aggregate_behind(nullptr, BudgetUse(std::move(budget), true), whole, rule, caller, &report);
  return report;
}

Report explain(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, const Caller& caller) {
  const Segment whole[] = {{x, d, dtype, out, caller.previous}};
  Report report;
  aggregate_segments(whole, rule, caller, &report);
  return report;
}

void aggregate(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, const Caller& caller) {
  check_output(out, d);
  const Segment whole[] = {{x, d, dtype, out, caller.previous}};
  aggregate_segments(whole, rule, caller, nullptr);
}

}  // namespace byzccl
