// SPDX-License-Identifier: MIT
// Shows a communicator's reductions to the verifier. verify/own_reduction.cpp implements it.

#pragma once

#include <ATen/core/Tensor.h>

#include <byzccl/communicator.hpp>
#include <memory>

namespace byzccl::torch {

enum class ReductionKind { kAllReduce, kReduceScatter, kReduce };

/// No method throws. Each works in the order of the current stream.
class ObservedReduction {
 public:
  struct Description {
    ReductionKind kind;
    const byzccl::Communicator& core;  ///< It has not begun the reduction yet.
    const CommunicatorOptions& options;
    std::weak_ptr<Transport> transport;
    at::Device device;
    bool checks_result;  ///< as in Ballot
  };

  /// Returns null unless this thread is in a verified step.
  static std::unique_ptr<ObservedReduction> begin(const Description& reduction);

  virtual ~ObservedReduction() = default;
  /// Call it before the core gets the bucket. `result` is undefined if this rank gets none.
  virtual void add(const at::Tensor& input, const at::Tensor& result) = 0;
  /// Call it whenever the program learns that the results are there, because it may change them.
  virtual void end(const byzccl::Pending& pending) = 0;
};

}  // namespace byzccl::torch
