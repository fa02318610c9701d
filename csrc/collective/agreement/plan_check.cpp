// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/plan_check.hpp"

#include <cstring>

#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {

PlanCheck::PlanCheck(Subgroup& everybody, Device& device) : everybody_(everybody), device_(device) {
  const Path& path = everybody.path();
  if (path.executor == ExecutorKind::kPlanned) {
    on_device_ = device.make_planned(everybody.rank(), everybody.size());
  }
  if (path.plan_check_has_summaries) summary_bytes_ = rules::kSummaryValues * sizeof(float);
}

void PlanCheck::start(bool fused) {
  has_started_ = true;
  is_fused_ = fused;
}

bool PlanCheck::run(const LaunchedPlan& plan, const std::optional<rules::SketchedView>& summarized,
                    bool measures) {
  everybody_.clear();
  table_ = {};
  if (!on_device_) return run_on_host(plan.number, summarized);
  is_open_ = true;
  if (is_fused_) {
    on_device_->check_fused(plan);
  } else {
    run_on_device(plan, summarized, measures);
  }
  everybody_.transport().await_device();  // No payload may move before the plans are compared.
  return true;
}

void PlanCheck::run_on_device(const LaunchedPlan& plan,
                              const std::optional<rules::SketchedView>& summarized, bool measures) {
  constexpr std::size_t kCacheLine = 64;  // The check's padding keeps the summaries aligned.
  static_assert(CheckTable::kCheckBytes <= kCacheLine);
  const int ranks = everybody_.size();
  const bool has_summaries = summary_bytes_ > 0 && plan.digest == nullptr;
  const std::size_t row_bytes =
      has_summaries ? summary_bytes_ + kCacheLine : CheckTable::kCheckBytes;
  table_ = {device_.allocate(row_bytes * ranks), row_bytes, ranks};
  if (plan.begins_step) table_.weights = device_.allocate(sizeof(double) * ranks);
  if (measures) table_.measures = device_.allocate(sizeof(double) * rules::measure_count(ranks));
  CheckTable own = table_;
  if (has_summaries) own.memory = table_.sent = device_.allocate(row_bytes * ranks);
  on_device_->begin_check(plan, own, summarized ? &*summarized : nullptr);
  const bool overlaps = everybody_.path().overlaps_sums;
  if (!overlaps) everybody_.transport().await_device();
  // Each rank has filled only its own row, so the sum is exact. NCCL can sum over a tree, whereas
  // its all-gather takes a step for every rank.
  everybody_.sum(
      {.x = own.memory.get(),
       .out = table_.memory.get(),
       .count = static_cast<std::int64_t>(row_bytes * ranks / sizeof(float)),
       .overlap = overlaps ? PlainSum::Overlap::kEarlierSums : PlainSum::Overlap::kNothing});
  on_device_->compare(plan, table_);
}

/// The number travels in the padding at the end of the summary.
bool PlanCheck::run_on_host(unsigned number, const std::optional<rules::SketchedView>& summarized) {
  static_assert(rules::kNormAt < rules::kSummaryValues - 1);
  const auto number_of = [&](int rank) { return table_.row_of(rank + 1) - sizeof number; };
  table_ = {allocate_zeros(device_, summary_bytes_ * everybody_.size()), summary_bytes_,
            everybody_.size()};
  if (summarized) device_.summarize(*summarized, table_.row_of(everybody_.rank()));
  std::memcpy(number_of(everybody_.rank()), &number, sizeof number);
  everybody_.exchange_uncut(Channel::kHeaders,
                            everybody_.gathering(table_.memory.get(), summary_bytes_));
  everybody_.clear();
  for (int rank = 0; rank < everybody_.size(); ++rank) {
    if (std::memcmp(number_of(rank), &number, sizeof number) != 0) return false;
  }
  return true;
}

}  // namespace byzccl::collective
