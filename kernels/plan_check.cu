// SPDX-License-Identifier: MIT
#include "kernels/plan_check.cuh"

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"

namespace byzccl::kernels {
namespace {

__device__ float* row_of(const PlanTable& table, int ranks, int rank) {
  const int nodes = ranks / table.ranks_per_node;
  const int row = rank % table.ranks_per_node * nodes + rank / table.ranks_per_node;
  return table.rows + row * table.row_values;
}

/// Each block writes the row of one rank.
__global__ void __launch_bounds__(kPlanCheckThreads)
    begin_check_kernel(const __grid_constant__ PlanCheck check, PlanTable table) {
  const int rank = static_cast<int>(blockIdx.x);
  if (rank == check.rank && threadIdx.x == 0) {
    enter_stage(check.memory, PlanStage::kChecking);
    count_check(check);
  }
  const float number = rank == check.rank ? static_cast<float>(own_number(check)) : 0;
  float* const row = row_of(table, check.ranks, rank);
  for (int i = static_cast<int>(threadIdx.x); i < table.row_values; i += kPlanCheckThreads) {
    row[i] = i == table.row_values - 1 ? number : 0;
  }
}

struct CompareShared {
  bool differs[kPlanCheckThreads];
};

__global__ void __launch_bounds__(kPlanCheckThreads)
    compare_plans_kernel(const __grid_constant__ PlanCheck check, PlanTable table) {
  const auto number_of = [&](int rank) {
    return row_of(table, check.ranks, rank)[table.row_values - 1];
  };
  auto& shared = shared_memory<CompareShared>();
  bool differs = false;
  for (int rank = static_cast<int>(threadIdx.x); rank < check.ranks; rank += kPlanCheckThreads) {
    differs |= number_of(rank) != static_cast<float>(own_number(check));
  }
  shared.differs[threadIdx.x] = differs;
  __syncthreads();
  if (threadIdx.x != 0) return;
  for (const bool other : shared.differs) differs |= other;
  if (!differs) return enter_stage(check.memory, PlanStage::kRunning);
  fail_by_mismatch(check, [&](int rank) {
    const float number = number_of(rank);
    return number >= 0 && number < 0x1p24f ? static_cast<unsigned>(number) : ~0u;
  });
}

}  // namespace

void begin_plan_check(const PlanCheck& check, const PlanTable& table, cudaStream_t stream) {
  launch("begin_plan_check", begin_check_kernel,
         {.blocks = check.ranks, .threads = kPlanCheckThreads}, stream, check, table);
}

void compare_plans(const PlanCheck& check, const PlanTable& table, cudaStream_t stream) {
  launch("compare_plans", compare_plans_kernel,
         {.threads = kPlanCheckThreads, .shared = sizeof(CompareShared)}, stream, check, table);
}

}  // namespace byzccl::kernels
