// SPDX-License-Identifier: MIT
// Complex tensors as the rules see them.

#pragma once

#include <ATen/core/Tensor.h>
#include <ATen/ops/view_as_real.h>

namespace byzccl::torch {

/// Returns a complex tensor [...] as a view [..., 2] of its real and imaginary parts, and any other
/// tensor unchanged. A conjugate view is copied.
inline at::Tensor as_real(const at::Tensor& tensor) {
  return tensor.is_complex() ? at::view_as_real(tensor.resolve_conj()) : tensor;
}

}  // namespace byzccl::torch
