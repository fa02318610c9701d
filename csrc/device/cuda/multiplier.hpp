// SPDX-License-Identifier: MIT
// Multiplies vectors by a fixed factor, which turns an aggregate into the result of ncclSum.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>
#include <memory>

#include "csrc/device/cuda/owners.hpp"

namespace byzccl::cuda {

/// It works on the current device, as a weighted sum of one vector.
class Multiplier {
 public:
  explicit Multiplier(double factor);

  /// Enqueues x [count] *= factor on `stream`, as one kernel that a CUDA graph can capture.
  void multiply(void* x, std::int64_t count, DType dtype, cudaStream_t stream);
  /// Waits until the device has finished all multiplications outside graphs.
  void wait() const { synchronize(stream_.get()); }

 private:
  Stream stream_;  // frees the memory after its last use, when the caller's stream may be gone
  Event used_;
  std::shared_ptr<void> share_;
};

}  // namespace byzccl::cuda
