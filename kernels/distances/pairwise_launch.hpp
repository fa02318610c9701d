// SPDX-License-Identifier: MIT
// The first stage of the distance passes for one element type. Each type is compiled separately.

#pragma once

#include <cuda_runtime_api.h>

#include "kernels/distances/strips.hpp"
#include "kernels/launch.hpp"

namespace byzccl::kernels {

/// Writes partials [strips, pairs]. Requires at least 2 rows and 1 strip.
template <class T>
void launch_pairs(const Vectors& rows, const Strips& strips, double* partials, cudaStream_t stream);

/// Writes partials [strips, rows].
template <class T>
void launch_norms(const Vectors& rows, const Strips& strips, double* partials, cudaStream_t stream);

}  // namespace byzccl::kernels
