// SPDX-License-Identifier: MIT
// Implements c10d's sum collectives with a robust rule.

#pragma once

#include <ATen/core/Tensor.h>

#include <functional>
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

/// A reduction that is in flight.
struct BegunReduction {
  Pending pending;
  /// Writes the sum to the caller's tensors. Call it once the aggregate is ready.
  std::function<void()> finish;
};

/// Begins one reduction. If it throws, the caller must tell the other ranks, which wait for this
/// one.
using Reduction = std::function<BegunReduction(Communicator&)>;

/// Each tensor becomes its sum. The rule selects once, over all of them.
Reduction all_reduction(const Sum& sum, const std::vector<at::Tensor>& tensors);

/// `tensor` becomes the sum on rank `root`.
Reduction root_reduction(const Sum& sum, const at::Tensor& tensor, int root);

/// Each output becomes this rank's part of the sum of its input, which has n times its elements.
/// The rule selects once, over all of them.
Reduction scatter_reduction(const Sum& sum, const std::vector<at::Tensor>& outputs,
                            const std::vector<at::Tensor>& inputs);

/// `parts` [n] holds one tensor for every rank, and their sizes may differ. `output` becomes the
/// sum of all ranks' parts for this rank.
Reduction parts_reduction(const Sum& sum, const at::Tensor& output,
                          const std::vector<at::Tensor>& parts);

}  // namespace byzccl::torch
