// SPDX-License-Identifier: MIT
// The sums by which replicas are compared, for all tensors of a model in few launches. The results
// are in device memory, and must start at zero.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/column_sums.hpp>
#include <byzccl/rules/digest.hpp>
#include <span>

namespace byzccl::kernels {

/// Adds the checksum terms of each vector to its entry of `sums`.
void digests(std::span<const VectorView> vectors, rules::DigestSums* sums, cudaStream_t stream);

/// Writes sums [vectors, kSummedColumns], as byzccl::column_sums() defines them.
void column_sums(std::span<const VectorView> vectors, float* sums, cudaStream_t stream);

}  // namespace byzccl::kernels
