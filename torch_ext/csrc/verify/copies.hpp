// SPDX-License-Identifier: MIT
// Copies the operands of a call for its second run. On a GPU they share a launch.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/verification.hpp>
#include <cstdint>
#include <vector>

namespace byzccl::torch::verify {

/// How a copy differs from its original.
struct Variation {
  std::int64_t dim = 0;
  std::int64_t shift = 0;  ///< Index i of `dim` moves to i + shift, modulo its size.
  bool negates = false;    ///< The dtype must be one of byzccl's four.
};

/// The tensors may be on the CPU and on one GPU.
class Copies {
 public:
  /// Returns allocate_like(x), which has its values after finish(). Both must live until then.
  at::Tensor add(const at::Tensor& x, Variation variation = {});
  /// Enqueues the remaining copies on the current stream.
  void finish() const;

 private:
  at::Device device_ = at::kCPU;
  std::vector<verification::Copy> remaining_;
};

}  // namespace byzccl::torch::verify
