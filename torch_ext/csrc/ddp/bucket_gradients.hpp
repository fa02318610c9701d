// SPDX-License-Identifier: MIT
// The parts of a Reducer's bucket.

#pragma once

#include <cstdint>
#include <torch/csrc/distributed/c10d/comm.hpp>
#include <torch/csrc/distributed/c10d/reducer.hpp>
#include <vector>

#include "torch_ext/csrc/common/as_real.hpp"

namespace byzccl::torch {

/// Returns the parameters whose gradients the Reducer passes to its hook. get_grad_buckets() fails
/// for a bucket that has no buffer yet: a sparse one, or any with `lazy_bucket_allocation`.
inline const std::vector<at::Tensor>& reduced_parameters(const c10d::Reducer& reducer) {
  struct Derived : c10d::Reducer {
    using Reducer::params_;
  };
  return reducer.*&Derived::params_;
}

/// Returns the view of the bucket's buffer for each parameter, with the shape of its as_real().
/// The buffer of complex parameters is real, and GradBucket::getGradients() returns wrong parts of
/// it, because it counts each of their elements once.
inline std::vector<at::Tensor> gradients_of(const c10d::GradBucket& bucket) {
  const std::vector<at::Tensor> parameters = bucket.getParameters();
  if (parameters.empty() || !parameters.front().is_complex()) return bucket.getGradients();
  std::vector<at::Tensor> gradients;
  gradients.reserve(parameters.size());
  std::int64_t offset = 0;
  for (const at::Tensor& parameter : parameters) {
    const at::Tensor real = as_real(parameter.detach());
    gradients.push_back(bucket.getBuffer().narrow(0, offset, real.numel()).view(real.sizes()));
    offset += real.numel();
  }
  return gradients;
}

}  // namespace byzccl::torch
