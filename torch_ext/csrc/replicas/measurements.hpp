// SPDX-License-Identifier: MIT
// What a check measures of a model's tensors, besides their checksums.

#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <cstdint>
#include <vector>

namespace byzccl::torch::replicas {

/// A few numbers that tell rounding from damage, which a checksum cannot do: the limits for
/// rounding in all elements and in a few, and then the signed sums of the cells.
using Sketch = std::vector<double>;

/// Whether the dtype is float16, bfloat16, float32 or float64.
bool is_usual_float(const at::Tensor& tensor);

/// Whether the tensor is dense, and has memory on a CPU or a CUDA device.
bool has_plain_values(const at::Tensor& tensor);

/// Returns a vector of the elements of a dense tensor, which needs no copy of one in channels_last.
at::Tensor in_memory_order(const at::Tensor& tensor);

/// Returns the counter that operations in place increment, or 0 for an inference tensor.
std::int64_t version_of(const at::Tensor& tensor);

/// Returns a sketch of each dense, nonempty tensor, which is empty unless is_usual_float(). It
/// waits once for each device.
std::vector<Sketch> sketches(const std::vector<at::Tensor>& tensors);

/// Whether rounding explains the difference between two tensors.
bool is_rounding(const Sketch& own, const Sketch& usual);

/// The numbers of elements that are NaN, +inf and -inf.
using NonFinite = std::array<std::int64_t, 3>;

/// Counts them in dense, nonempty tensors of usual floats. It reads a finite tensor once, and waits
/// once for each device if all are finite.
std::vector<NonFinite> count_non_finite(const std::vector<at::Tensor>& tensors);

// These read one dense, nonempty tensor of usual floats in pieces, because its device may be full.
// They wait for the device.

struct FiniteRange {
  double low = 0;
  double high = 0;
};
/// Returns the least and the largest element. Those that are not finite count as zeros.
FiniteRange finite_range(const at::Tensor& values);
std::int64_t count_equal(const at::Tensor& values, double value);
/// Counts the finite elements whose absolute value exceeds `limit`.
std::int64_t count_finite_beyond(const at::Tensor& values, double limit);

}  // namespace byzccl::torch::replicas
