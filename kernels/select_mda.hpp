// SPDX-License-Identifier: MIT
// The selector that select() launches for mda, unless there are many rows or pre-aggregations.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/decision.hpp>

namespace byzccl::kernels {

inline constexpr int kMdaRows = 64;

/// Acts as select() for a plan of mda without pre-aggregations, with n <= kMdaRows. `chosen` must
/// not have more rows than `plan`.
void select_mda(const Plan& plan, const rules::Distances& distances,
                const rules::Decision& decision, cudaStream_t stream, const Plan* chosen);

}  // namespace byzccl::kernels
