// SPDX-License-Identifier: MIT
// Launches the sequence of kernels that make up a fused call.

#include <byzccl/error.hpp>

#include "kernels/fused/fused_launch.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

void check(cudaError_t error, const char* call) {
  if (error != cudaSuccess) throw CudaError(concat(call, ": ", cudaGetErrorString(error)));
}

double* sums_of(const FusedCall& call) {
  return static_cast<PeerControl*>(call.control[call.rank])->sums;
}

/// Makes the decision in separate kernels, and stores it in block 0's memory.
void decide_between(const FusedLaunch& launch, cudaStream_t stream) {
  const FusedCall& call = launch.call;
  const Plan& plan = call.plan;
  double* D = nullptr;
  if (plan.needs_distances) {
    D = reinterpret_cast<double*>(launch.decided());
    spread(sums_of(call), plan.ranks, plan.lines, plan.n, D, stream);
  }
  select(plan, {D, call.dtype}, fused_decision(call), launch.decided() + launch.at.scratch, stream);
  if (call.budget == nullptr) return;
  rules::BudgetCall budget = *call.budget;
  budget.norms = plan.has_norm_line() ? D + static_cast<std::size_t>(plan.n) * plan.n : nullptr;
  apply_budget(plan, budget, D, fused_decision(call), stream);
}

/// Launches the second half, which applies the decision in block 0's memory.
void combine(const FusedLaunch& launch, cudaStream_t stream) {
  const Plan& plan = launch.call.plan;
  list_selected(plan, fused_decision(launch.call), launch.previous() != nullptr,
                launch.decided() + launch.at.mix, stream);
  if (plan.combiner == Combiner::kColumns) return launch_fused_mixes(launch, stream);
  launch_fused_sum(launch, FusedPart::kCombine, stream);
}

}  // namespace

std::size_t control_bytes() { return sizeof(PeerControl) + kMailBytes; }

std::size_t fused_bytes(const FusedCall& call) { return FusedLaunch(call).at.bytes; }

void fused_all_reduce(const FusedCall& call, cudaStream_t stream) {
  const FusedLaunch launch(call);
  if (call.plan.rows == 0) return launch_fused_columns(launch, stream);
  if (decides_in_kernel(call.plan)) return launch_fused_sum(launch, FusedPart::kAll, stream);
  launch_fused_sum(launch, FusedPart::kMeasure, stream);
  decide_between(launch, stream);
  combine(launch, stream);
}

void fused_measure(const FusedCall& call, double* total, cudaStream_t stream) {
  launch_fused_sum(FusedLaunch(call), FusedPart::kMeasure, stream);
  add_shards(sums_of(call), call.plan.ranks, rules::pair_count(call.plan.lines), total, stream);
}

void fused_combine(const FusedCall& call, const rules::Decision& decision, cudaStream_t stream) {
  rules::Outcome* const own = fused_decision(call).outcome;
  check(cudaMemcpyAsync(own, decision.outcome, rules::decision_bytes(call.plan),
                        cudaMemcpyDeviceToDevice, stream),
        "cudaMemcpyAsync");
  if (call.plan.combiner == Combiner::kColumns) {  // clear the count of earlier calls
    check(cudaMemsetAsync(&own->nan_columns, 0, sizeof own->nan_columns, stream),
          "cudaMemsetAsync");
  }
  combine(FusedLaunch(call), stream);
}

const unsigned* fault_word(const void* control) {
  return &static_cast<const PeerControl*>(control)->fault;
}

rules::Decision fused_decision(const FusedCall& call) {
  const FusedLaunch launch(call);
  return rules::decision_at(call.plan, launch.decided() + launch.at.decision);
}

const double* fused_distances(const FusedCall& call) {
  if (!call.plan.needs_distances) return nullptr;
  return reinterpret_cast<const double*>(FusedLaunch(call).decided());
}

}  // namespace byzccl::kernels
