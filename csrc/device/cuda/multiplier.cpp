// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/multiplier.hpp"

#include <byzccl/rules/share.hpp>

#include "kernels/launch.hpp"

namespace byzccl::cuda {

Multiplier::Multiplier(double factor) : share_(allocate(sizeof(rules::Share), stream_.get())) {
  rules::Share on_host;
  on_host.outcome.rows = 1;
  on_host.weights[0] = factor;
  check(cudaMemcpyAsync(share_.get(), &on_host, sizeof on_host, cudaMemcpyHostToDevice,
                        stream_.get()),
        "cudaMemcpyAsync");
  wait();
}

void Multiplier::multiply(void* x, std::int64_t count, DType dtype, cudaStream_t stream) {
  const void* const row = x;
  auto* const share = static_cast<rules::Share*>(share_.get());
  kernels::weigh_vector({{&row, 1}, count, dtype}, {&share->outcome, share->weights}, x, stream);
  if (capture_of(stream) != 0) return;
  used_.record(stream);
  used_.hold(stream_.get());
}

}  // namespace byzccl::cuda
