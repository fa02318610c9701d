// SPDX-License-Identifier: MIT
// The sums from which the LibTorch extension tells whether replicas differ only by rounding.

#pragma once

#include <byzccl/digest.hpp>
#include <cstdint>
#include <span>
#include <vector>

struct CUstream_st;

namespace byzccl {

/// A prime number of columns does not line up with the rows of a layer.
inline constexpr std::int64_t kSummedColumns = 1021;

/// Returns [vectors, kSummedColumns] sums, to which element i of a vector adds in column
/// i % kSummedColumns. They are computed in float64, in an order that depends only on d.
std::vector<float> column_sums(std::span<const VectorView> vectors);

namespace cuda {

/// The same for vectors in device memory, in another fixed order. It waits for `stream`.
/// @throws CudaError
std::vector<float> column_sums(std::span<const VectorView> vectors, CUstream_st* stream);

}  // namespace cuda
}  // namespace byzccl
