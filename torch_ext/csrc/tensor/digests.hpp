// SPDX-License-Identifier: MIT
// Checksums of tensors on any device.

#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

namespace byzccl::torch {

/// Returns checksums of the bits of k dense tensors of any dtype: [k] int64, on the CPU. That of an
/// empty tensor is 0. It waits once for each CUDA device that has some of them.
/// @throws InvalidArgument, CudaError
at::Tensor digests(const std::vector<at::Tensor>& tensors);

}  // namespace byzccl::torch
