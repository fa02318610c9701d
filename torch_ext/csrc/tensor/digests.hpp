// SPDX-License-Identifier: MIT
// Checksums of tensors on any device.

#pragma once

#include <ATen/core/Tensor.h>

#include <vector>

namespace byzccl::torch {

/// The byzccl::digests of k tensors, each dense and contiguous: [k] int64, on the CPU. Waits once
/// for each CUDA device that has some of them.
/// @throws InvalidArgument, CudaError
at::Tensor digests(const std::vector<at::Tensor>& tensors);

}  // namespace byzccl::torch
