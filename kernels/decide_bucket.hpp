// SPDX-License-Identifier: MIT
// The two kernels between the exchange of a bucket's summaries and its sum.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/bucket_decision.hpp>
#include <byzccl/rules/budget.hpp>
#include <cstddef>

#include "kernels/plan_check.hpp"

namespace byzccl::kernels {

/// The summaries of several vectors in device memory.
struct Summaries {
  const void* rows = nullptr;
  std::size_t row_bytes = 0;
  int count = 0;
  DType dtype = DType::kFloat32;  ///< of their values: float32 or float64
};

/// Writes measures [rules::measure_count()]. If `check` has counters, it also acts as
/// compare_plans().
void measure_summaries(const Summaries& summaries, double* measures, const PlanCheck& check,
                       const PlanTable& table, cudaStream_t stream);

/// The bytes of scratch that decide_bucket() needs, 8-byte aligned.
std::size_t bucket_scratch_bytes(const Plan& plan);

/// Acts as spread(), select_voters() or its parts, and take_share(). If call.state is null, there
/// is no budget.
void decide_bucket(const rules::BucketDecision& job, rules::BudgetCall call, void* scratch,
                   cudaStream_t stream);

}  // namespace byzccl::kernels
