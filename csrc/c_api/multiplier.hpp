// SPDX-License-Identifier: MIT
// Turns an aggregate into the result of ncclSum.

#pragma once

#include <byzccl/rules/share.hpp>
#include <cstdint>
#include <memory>

#include "csrc/device/cuda/cuda_device.hpp"
#include "csrc/device/cuda/owners.hpp"

namespace byzccl::c_api {

/// Multiplies vectors on the current device by a fixed factor, as a weighted sum of one vector.
class Multiplier {
 public:
  explicit Multiplier(double factor) : share_(cuda::allocate(sizeof(rules::Share), stream_.get())) {
    rules::Share share;
    share.outcome.rows = 1;
    share.weights[0] = factor;
    cuda::check(
        cudaMemcpyAsync(share_.get(), &share, sizeof share, cudaMemcpyHostToDevice, stream_.get()),
        "cudaMemcpyAsync");
    cuda::synchronize(stream_.get());
  }

  /// Enqueues x [count] *= factor on `stream`.
  void multiply(void* x, std::int64_t count, DType dtype, cudaStream_t stream) {
    auto* const share = static_cast<rules::Share*>(share_.get());
    Plan plan;
    plan.rows = 1;
    const void* const row = x;
    cuda::make_device(stream)->combine(plan, {&share->outcome, share->weights},
                                       {{&row, 1}, count, dtype}, x);
    used_.record(stream);
    used_.hold(stream_.get());
  }

  /// Waits until the device has finished all multiplications.
  void wait() const { cuda::synchronize(stream_.get()); }

 private:
  cuda::Stream stream_;  // frees share_ after its last use, when the caller's stream may be gone
  cuda::Event used_;
  std::shared_ptr<void> share_;
};

}  // namespace byzccl::c_api
