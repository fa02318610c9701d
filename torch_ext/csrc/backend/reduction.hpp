// SPDX-License-Identifier: MIT
// Implements c10d's sum collectives with a robust rule.

#pragma once

#include <ATen/core/Tensor.h>

#include <memory>
#include <optional>
#include <torch/csrc/distributed/c10d/Types.hpp>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"

namespace byzccl::torch {

/// A robust sum: `times` * the aggregate of all ranks' tensors, each first multiplied by `factor`.
struct Sum {
  Rule rule;
  int times = 1;                          ///< n for sums, 1 for averages
  std::optional<at::Tensor> factor = {};  ///< the scalar factor of PREMUL_SUM
};

/// Returns the robust form of `operation` over n ranks, or nullopt if it is not a sum.
std::optional<Sum> sum_of(const c10d::ReduceOp& operation, const Rule& rule, int n);

/// One reduction, from the call of a communicator to the result in the caller's tensors.
class Reduction {
 public:
  virtual ~Reduction() = default;
  /// If this throws, the caller must tell the other ranks, which wait for this one.
  virtual Pending begin(Communicator& communicator) = 0;
  /// Writes the sum to the caller's tensors. Call it once the aggregate is ready.
  virtual void finish() = 0;
};

/// Each tensor becomes its sum. The rule selects once, over all of them.
std::unique_ptr<Reduction> all_reduction(Sum sum, std::vector<at::Tensor> tensors);

/// `tensor` becomes the sum on rank `root`.
std::unique_ptr<Reduction> root_reduction(Sum sum, at::Tensor tensor, int root);

/// Each output becomes this rank's part of the sum of its input, which has n times its elements.
/// The rule selects once, over all of them.
std::unique_ptr<Reduction> scatter_reduction(Sum sum, std::vector<at::Tensor> outputs,
                                             std::vector<at::Tensor> inputs);

/// `parts` [n] holds one tensor for every rank, and their sizes may differ. `output` becomes the
/// sum of all ranks' parts for this rank.
std::unique_ptr<Reduction> parts_reduction(Sum sum, at::Tensor output,
                                           std::vector<at::Tensor> parts);

}  // namespace byzccl::torch
