// SPDX-License-Identifier: MIT
#include "kernels/plan_check.cuh"

#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

__global__ void __launch_bounds__(kPlanCheckThreads)
    begin_check_kernel(const __grid_constant__ PlanCheck check, PlanTable table) {
  begin_check(check, table, 0);
}

__global__ void __launch_bounds__(kPlanCheckThreads)
    compare_plans_kernel(const __grid_constant__ PlanCheck check, PlanTable table) {
  end_check<kPlanCheckThreads>(check, table);
}

}  // namespace

void begin_plan_check(const PlanCheck& check, const PlanTable& table, cudaStream_t stream) {
  launch("begin_plan_check", begin_check_kernel,
         {.blocks = check.ranks, .threads = kPlanCheckThreads}, stream, check, table);
}

void compare_plans(const PlanCheck& check, const PlanTable& table, cudaStream_t stream) {
  launch("compare_plans", compare_plans_kernel,
         {.threads = kPlanCheckThreads, .shared = sizeof(CheckShared<kPlanCheckThreads>)}, stream,
         check, table);
}

}  // namespace byzccl::kernels
