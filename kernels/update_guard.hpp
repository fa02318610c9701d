// SPDX-License-Identifier: MIT
// The kernels of byzccl/update_guard.hpp. `largest` is in device memory, and has the bits of a
// float64 for each vector. `found_inf` is as in GuardOptions.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/update_guard.hpp>
#include <cstdint>
#include <span>

namespace byzccl::kernels {

/// Writes each vector's largest absolute value to `largest`, which must start at zero.
void find_largest(std::span<const VectorView> vectors, std::uint64_t* largest, cudaStream_t stream);

/// Fills those gradients with zeros whose `largest` is not finite.
void clear_non_finite(std::span<const GradientView> gradients, const std::uint64_t* largest,
                      const float* found_inf, cudaStream_t stream);

/// Calls GuardCounts::add() on `counts`, which are in pinned host memory.
void count_update(std::span<const std::uint64_t> largest, bool begins_update,
                  const float* found_inf, GuardCounts* counts, cudaStream_t stream);

}  // namespace byzccl::kernels
