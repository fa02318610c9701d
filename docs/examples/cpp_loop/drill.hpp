// SPDX-License-Identifier: MIT
// The simulated faults of cpp_loop. A real job needs nothing of this file.

#pragma once

#include <torch/nn/module.h>

#include <byzccl_data_parallel.hpp>
#include <cstdint>
#include <string>

#include "arguments.hpp"

namespace example {

/// - "attacker": the last rank sends -10 times its gradient, if two others can outvote it.
/// - "flip": one bit of one weight flips on rank 0, after half of the steps.
/// - "ruin": that bit flips on all ranks, so no replica can repair it.
class Drill {
 public:
  Drill(const Arguments& arguments, const byzccl::torch::World& world)
      : attacks_(arguments.fault == "attacker" && world.rank >= 2 && world.rank == world.size - 1),
        flips_(arguments.fault == "ruin" || (arguments.fault == "flip" && world.rank == 0)),
        flip_step_(arguments.steps / 2 + 3) {}

  byzccl::torch::DataParallelOptions with_attack(byzccl::torch::DataParallelOptions options) const {
    if (attacks_) options.tamper = [](const torch::Tensor& gradients) { gradients.mul_(-10); };
    return options;
  }

  /// The flip is transient, so it spares a run that has resumed from a checkpoint.
  void before_step(std::int64_t step, const torch::nn::Module& model) {
    if (step == 0) has_begun_anew_ = true;
    if (!flips_ || !has_begun_anew_ || step != flip_step_) return;
    constexpr int kTopExponentBit = 1 << 30;
    // A change of data() leaves no trace in autograd, like a fault of the memory.
    const torch::Tensor weights = model.children().back()->named_parameters()["weight"].data();
    weights.view(torch::kInt32)[0][0].bitwise_xor_(kTopExponentBit);
  }

 private:
  const bool attacks_;
  const bool flips_;
  const std::int64_t flip_step_;
  bool has_begun_anew_ = false;
};

}  // namespace example
