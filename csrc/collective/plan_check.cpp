// SPDX-License-Identifier: MIT
#include "csrc/collective/plan_check.hpp"

#include <cstring>

#include "csrc/pipeline/decide.hpp"

namespace byzccl::collective {

PlanCheck::PlanCheck(Subgroup& everybody, Device& device) : everybody_(everybody), device_(device) {
  const CommunicatorOptions& options = everybody.options();
  if (!options.planned) return;
  BYZCCL_CHECK(!device.enqueues() || everybody.has_sum(),
               "planned calls on a device need a transport with a sum of its own");
  on_device_ = device.make_planned(everybody.rank(), everybody.size());
  if (options.algorithm == Algorithm::kSketched && options.parts * options.ranks_per_voter == 1) {
    summary_bytes_ = rules::kSummaryValues * sizeof(float);
  }
}

void PlanCheck::start(bool fused, int ranks_per_node) {
  // Between two nodes NCCL's sum crosses the network only twice, and takes one launch less.
  constexpr int kLeastNodes = 3;
  has_started_ = true;
  is_fused_ = fused;
  if (summary_bytes_ > 0 && everybody_.size() >= kLeastNodes * ranks_per_node) {
    ranks_per_node_ = ranks_per_node;
  }
}

bool PlanCheck::run(const LaunchedPlan& plan,
                    const std::optional<rules::SketchedView>& summarized) {
  everybody_.clear();
  table_ = {};
  if (!on_device_) return run_on_host(plan.number, summarized);
  if (is_fused_) {
    on_device_->check_fused(plan);
  } else {
    run_on_device(plan, summarized);
  }
  everybody_.transport().await_device();  // No payload may move before the plans are compared.
  return true;
}

void PlanCheck::run_on_device(const LaunchedPlan& plan,
                              const std::optional<rules::SketchedView>& summarized) {
  constexpr std::size_t kCacheLine = 64;  // The number's padding keeps the summaries aligned.
  const bool has_summaries = summary_bytes_ > 0 && plan.digest == nullptr;
  const std::size_t row_bytes = has_summaries ? summary_bytes_ + kCacheLine : sizeof(float);
  const std::size_t bytes = row_bytes * everybody_.size();
  table_ = {device_.allocate(bytes), row_bytes, everybody_.size(), ranks_per_node_};
  on_device_->begin_check(plan, table_);
  if (summarized) device_.summarize(*summarized, table_.row_of(everybody_.rank()));
  everybody_.transport().await_device();
  if (ranks_per_node_ > 1) {
    gather_by_nodes();
  } else {
    // Each rank has filled only its own row, so the sum is exact. NCCL can sum over a tree, whereas
    // its all-gather takes a step for every rank.
    void* const table = table_.memory.get();
    everybody_.sum({table, table, static_cast<std::int64_t>(bytes / sizeof(float))});
  }
  on_device_->compare(plan, table_);
}

/// The k-th ranks of all nodes exchange their rows, and then the ranks of each node exchange what
/// they have. That crosses the network once, whereas a tree does so twice for each of its levels.
void PlanCheck::gather_by_nodes() {
  const auto gather = [](Subgroup among, void* table, std::size_t row_bytes) {
    const Gathering all = among.gathering(table, row_bytes);
    among.wait_through(among.post({.content = Content::kSketch}, all.out, all.in));
    among.clear();
  };
  const int nodes = everybody_.size() / ranks_per_node_;
  const int local_rank = everybody_.rank() % ranks_per_node_;
  gather(everybody_.subgroup(local_rank, ranks_per_node_, nodes), table_.row_of(local_rank),
         table_.row_bytes);
  gather(everybody_.subgroup(everybody_.rank() - local_rank, 1, ranks_per_node_), table_.row_of(0),
         nodes * table_.row_bytes);
}

/// The number travels in the padding at the end of the summary.
bool PlanCheck::run_on_host(unsigned number, const std::optional<rules::SketchedView>& summarized) {
  static_assert(rules::kNormAt < rules::kSummaryValues - 1);
  const auto number_of = [&](int rank) { return table_.row_of(rank + 1) - sizeof number; };
  table_ = {allocate_zeros(device_, summary_bytes_ * everybody_.size()), summary_bytes_,
            everybody_.size()};
  if (summarized) device_.summarize(*summarized, table_.row_of(everybody_.rank()));
  std::memcpy(number_of(everybody_.rank()), &number, sizeof number);
  const Gathering all = everybody_.gathering(table_.memory.get(), summary_bytes_);
  everybody_.wait_for(everybody_.post_uncut(Channel::kHeaders, all.out, all.in));
  everybody_.clear();
  for (int rank = 0; rank < everybody_.size(); ++rank) {
    if (std::memcmp(number_of(rank), &number, sizeof number) != 0) return false;
  }
  return true;
}

}  // namespace byzccl::collective
