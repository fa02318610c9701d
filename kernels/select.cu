// SPDX-License-Identifier: MIT
// The selector on the device: one block decides, without a round trip to the host.
//
// The selectors are those of the host (include/byzccl/rules), with the loops over rows shared by
// the threads of the block. D, the decision and the scratch stay in global memory; at n = 256 D
// alone is 512 KiB.

#include <byzccl/error.hpp>
#include <byzccl/rules/select.hpp>

#include "kernels/device/block.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"
#include "kernels/select_mda.hpp"

namespace byzccl::kernels {
namespace {

// -------------------------------------------------------------------------------------------------
// kernel

/// Enough for the n^2 independent counts of sort_neighbors() to hide the latency of their loads, or
/// for 16 lines to be sorted at a time; all other loops have n items.
constexpr int kSelectThreads = 512;
using SelectTeam = SortingTeam<kSelectThreads>;

/// Each rule R has its own kernel. A block executes most instructions only once, so it stalls on
/// instruction fetch as well as on data, and a kernel with all rules would be large and spill
/// registers.
template <class R>
__global__ void __launch_bounds__(kSelectThreads, 1)
    select_kernel(Plan plan, const Plan* chosen, rules::Distances distances,
                  rules::Decision decision, void* scratch) {
  if (chosen != nullptr) plan = *chosen;
  if (plan.ranks == 0) return;
  // The plan already has this kind; assigning it makes the kind a compile-time constant.
  Plan alone = rules::without_pre_aggregations(plan);
  alone.kind = kind_of<R>;
  rules::select(SelectTeam{}, alone, distances, decision, scratch);
}

/// All rules with pre-aggregations share one kernel, because ptxas needs ten seconds for each copy
/// of the pre-aggregations. The kernel is so large that, with a sorting team, the compiler would no
/// longer inline everything and keep the state in registers.
__global__ void __launch_bounds__(kSelectThreads, 1)
    select_pre_aggregated_kernel(Plan plan, const Plan* chosen, rules::Distances distances,
                                 rules::Decision decision, void* scratch) {
  if (chosen != nullptr) plan = *chosen;
  if (plan.ranks == 0) return;
  // This is never true, but it lets the compiler omit a second copy of every rule's selector.
  if (!plan.has_pre_aggregations()) return;
  rules::select(BlockTeam{}, plan, distances, decision, scratch);
}

using SelectKernel = void (*)(Plan, const Plan*, rules::Distances, rules::Decision, void*);

/// Returns null for a coordinate-wise rule, which selects rows only after pre-aggregations.
template <class R>
constexpr SelectKernel kernel_for() {
  if constexpr (R::kBasis == rules::Basis::kColumns) {
    return nullptr;
  } else {
    return select_kernel<R>;
  }
}

template <class... R>
SelectKernel kernel_of(RuleKind kind, rules::List<R...>) {
  constexpr SelectKernel kKernels[] = {kernel_for<R>()...};
  const SelectKernel kernel = kKernels[static_cast<int>(kind)];
  BYZCCL_CHECK(kernel != nullptr, "a rule by columns selects no rows");
  return kernel;
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launcher

void select(const Plan& plan, const rules::Distances& distances, const rules::Decision& decision,
            void* scratch, cudaStream_t stream, const Plan* chosen) {
  if (plan.kind == RuleKind::kMda && plan.n <= kMdaRows && !plan.has_pre_aggregations()) {
    return select_mda(plan, distances, decision, stream, chosen);
  }
  const SelectKernel kernel = plan.has_pre_aggregations() ? select_pre_aggregated_kernel
                                                          : kernel_of(plan.kind, rules::AllRules());
  launch("select", kernel,
         {.blocks = 1, .threads = kSelectThreads, .shared = sizeof(SortShared<kSelectThreads>)},
         stream, plan, chosen, distances, decision, scratch);
}

}  // namespace byzccl::kernels
