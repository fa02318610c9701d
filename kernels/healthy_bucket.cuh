// SPDX-License-Identifier: MIT
// The decision for a bucket in which all vectors participate and none is an outlier. Nearly every
// bucket is such a one, and its sum waits for the decision. The selectors and rules::apply_budget()
// give the same bits, but they sort all of D and pass about thirty barriers.

#pragma once

#include <byzccl/rules/bucket_decision.hpp>
#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/weigh.hpp>

#include "kernels/device/block_team.cuh"
#include "kernels/device/warp_rows.cuh"

namespace byzccl::kernels {

struct HealthyShared {
  double reach[kWarpRows];
  double norms[kWarpRows];  ///< squared
  double median_norm;       ///< the lower median of `norms`
  double typical_reach;
  bool is_healthy;
  bool weighs;  ///< whether the vectors' weights apply to the result
};

/// Whether decide_healthy() may be tried. Voter i is then vector i.
__device__ inline bool may_be_healthy(const Plan& plan, const rules::BudgetCall& call) {
  return plan.n <= kWarpRows && plan.n == call.vectors && !call.restarts && call.lent_reach < 0 &&
         call.zeros <= plan.f;
}

/// Finds the reaches and the norms. Each warp takes whole lines of D.
template <class Entry>
__device__ void measure_lines(const Plan& plan, const Entry& entry) {
  auto& shared = shared_memory<HealthyShared>();
  const int n = plan.n;
  for (int i = own_warp(); i <= n; i += static_cast<int>(blockDim.x / kWarp)) {
    const auto line = warp_rows(n, [&](int j) { return entry(i, j); });
    if (i < n) {
      const double reach = reach_of(line, n, plan.f);
      if (own_lane() == 0) shared.reach[i] = reach;
    } else {
      const double median = nth_value(line, n, (n - 1) / 2);
      if (own_lane() == 0) shared.median_norm = median;
      shared.norms[own_lane()] = line.low;
      shared.norms[own_lane() + kWarp] = line.high;
    }
  }
}

/// Finds M, and whether the bucket is healthy. One warp calls it.
__device__ inline void judge_bucket(const rules::BucketDecision& job) {
  auto& shared = shared_memory<HealthyShared>();
  const int n = job.plan.n;
  const RowSet all = first_rows(n);
  const auto reaches = warp_rows(n, [&](int i) { return shared.reach[i]; });
  const auto norms = warp_rows(n, [&](int i) { return shared.norms[i]; });
  const double M = reach_of(reaches, n, job.plan.f);
  const RowSet flagged = reaches.where([&](double reach) {
    return reach > rules::exact_mul(job.plan.threshold, M) ||
           reach > rules::exact_mul(rules::kFarOut, M) || reach > rules::longest_reach(job.dtype);
  });
  const int zeros = __popcll(all & norms.where([](double norm) { return norm == 0; }));
  RowSet participants = all;
  bool weighs = job.weighs;
  if (job.counted != nullptr) {
    const auto weights = warp_rows(n, [&](int i) { return job.counted[i]; });
    const double first = weights.at(0);
    participants = weights.where([](double weight) { return weight > 0; });
    weighs = (all & weights.where([=](double weight) { return weight != first; })) != 0;
  }
  if (own_lane() != 0) return;
  shared.typical_reach = M;
  // The budget has another price for a sparse bucket.
  shared.is_healthy = flagged == 0 && participants == all && zeros <= job.plan.f;
  shared.weighs = weighs;
}

/// Like rules::apply_budget(), which has nothing to revise here. The whole block must call it.
__device__ inline void charge_healthy(const Plan& plan, const rules::BudgetCall& call,
                                      const double* weights) {
  const auto& shared = shared_memory<HealthyShared>();
  rules::BudgetState& state = *call.state;
  const int n = plan.n;
  if (call.begins_step) rules::end_step(BlockTeam{}, n, state);
  if (const int i = static_cast<int>(threadIdx.x); i < n) {
    const double cost = rules::exact_mul(weights[i] < 1 ? weights[i] : 1, shared.reach[i]);
    state.spent[i] = rules::exact_add(state.spent[i], cost);
    call.record[1 + n + i] = shared.norms[i];
    rules::record_vector(call, i);
  }
  if (threadIdx.x != blockDim.x - 1) return;  // The last warp has no vectors to charge.
  state.squared_norm = rules::exact_add(state.squared_norm, shared.median_norm);
  rules::add_bucket(plan, call, shared.typical_reach);
  rules::record_step(call);
}

/// Writes the decision, the budget and the share of a healthy bucket. For any other bucket it
/// writes none of them, and returns false. The whole block must call it, with at least 2 n + 7
/// threads, and must synchronise before it reads the results or reuses the shared memory.
/// @param entry  is called once for each (i, j) of D [n + 1, n], and returns that entry
template <class Entry>
__device__ bool decide_healthy(const rules::BucketDecision& job, const rules::BudgetCall& call,
                               const Entry& entry) {
  const auto& shared = shared_memory<HealthyShared>();
  measure_lines(job.plan, entry);
  __syncthreads();
  if (own_warp() == 0) judge_bucket(job);
  __syncthreads();
  if (!shared.is_healthy) return false;

  const int n = job.plan.n;
  const int i = static_cast<int>(threadIdx.x);
  const rules::Decision& decision = job.decision;
  const auto* const end =
      reinterpret_cast<std::uint8_t*>(decision.outcome) + rules::decision_bytes(job.plan);
  if (i < end - decision.broken) decision.broken[i] = 0;  // `flagged` and the padding follow it.
  if (i < n) {
    decision.weights[i] = 1;
    decision.reach[i] = decision.scores[i] = shared.reach[i];
    decision.scales[i] = 0;
  }
  if (i == 0) {
    *decision.outcome = {
        .typical_reach = shared.typical_reach, .divisor = static_cast<double>(n), .rows = 1};
    *job.share = {{.rows = 1}, {job.own < 0 ? 0 : rules::exact_div(1, n), 1}};
  }
  const double* const weights = job.counted != nullptr ? job.counted : call.weight;
  if (call.state != nullptr) charge_healthy(job.plan, call, weights);
  if (shared.weighs) {
    __syncthreads();
    rules::weigh(BlockTeam{}, n, weights, decision);
    if (i == 0) *job.share = rules::take_share(n, decision, {job.own});
  }
  return true;
}

}  // namespace byzccl::kernels
