// SPDX-License-Identifier: MIT
// The step's budget, applied to the selection by one block.

#include <byzccl/rules/budget.hpp>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/participants.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

__global__ void __launch_bounds__(kMaxVectors, 1)
    budget_kernel(Plan plan, const __grid_constant__ rules::BudgetCall call, const double* D,
                  rules::Decision decision, const Plan* chosen, const double* counted) {
  const int* voter = nullptr;
  const double* weight = call.weight;
  if (chosen != nullptr) {
    const Participants& list = list_participants(counted, plan.n);
    plan = *chosen;
    voter = list.vector;
    weight = list.weight;
  }
  rules::apply_budget(BlockTeam{}, plan, call, D, decision, voter, weight);
}

}  // namespace

void apply_budget(const Plan& plan, const rules::BudgetCall& call, const double* D,
                  const rules::Decision& decision, cudaStream_t stream, const Plan* chosen,
                  const double* counted) {
  const auto threads = static_cast<unsigned>((call.vectors + 31) / 32 * 32);
  launch("apply_budget", budget_kernel, {.threads = threads, .shared = sizeof(Participants)},
         stream, plan, call, D, decision, chosen, counted);
}

}  // namespace byzccl::kernels
