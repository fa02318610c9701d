// SPDX-License-Identifier: MIT
// The simulated faults of cpp_loop. A real job needs nothing of this file.

#pragma once

#include <torch/nn/module.h>

#include <byzccl_data_parallel.hpp>
#include <byzccl_defects.hpp>
#include <cstdint>
#include <optional>
#include <string>
#include <utility>

#include "arguments.hpp"

namespace example {

/// - "attacker": the last rank sends -10 times its gradient, if two others can outvote it.
/// - "device": the last rank computes wrong matrix products, after a quarter of the steps.
/// - "flip": one bit of one weight flips on rank 0, after half of the steps.
/// - "ruin": that bit flips on all ranks, so no replica can repair it.
/// - "all": a flip after a quarter of the steps, a ruin after half, and a rollback after three
///   quarters.
class Drill {
 public:
  Drill(const Arguments& arguments, const byzccl::torch::World& world)
      : attacks_(arguments.fault == "attacker" && world.rank >= 2 && world.rank == world.size - 1),
        has_all_(arguments.fault == "all"),
        flips_(has_all_ || arguments.fault == "ruin" ||
               (arguments.fault == "flip" && world.rank == 0)),
        is_first_rank_(world.rank == 0),
        steps_(arguments.steps) {
    if (arguments.fault == "device" && world.rank == world.size - 1)
      defect_.emplace(byzccl::torch::DefectOptions{.rate = 0, .device = world.device.type()});
  }

  byzccl::torch::DataParallelOptions with_attack(byzccl::torch::DataParallelOptions options) const {
    if (attacks_) options.tamper = [](const torch::Tensor& gradients) { gradients.mul_(-10); };
    return options;
  }

  /// The flip is transient, so it spares a run that has resumed from a checkpoint.
  void before_step(std::int64_t step, const torch::nn::Module& model) {
    if (defect_ && step >= steps_ / 4) defect_->set_rate(0.5);
    if (step == 0) is_first_run_ = true;
    const bool is_early_flip = has_all_ && is_first_rank_ && step == steps_ / 4 + 3;
    if (!is_first_run_ || !(is_early_flip || (flips_ && step == steps_ / 2 + 3))) return;
    constexpr int kTopExponentBit = 1 << 30;
    // A change of data() leaves no trace in autograd, like a fault of the memory.
    const torch::Tensor weights = model.children().back()->named_parameters()["weight"].data();
    weights.view(torch::kInt32)[0][0].bitwise_xor_(kTopExponentBit);
  }

  /// Stands in for a program's own test of the loss, which all ranks must agree on.
  bool has_loss_spike(std::int64_t step) {
    return has_all_ && step == steps_ * 3 / 4 + 3 && !std::exchange(has_had_spike_, true);
  }

 private:
  const bool attacks_;
  const bool has_all_;
  const bool flips_;
  const bool is_first_rank_;
  const std::int64_t steps_;
  bool has_had_spike_ = false;
  bool is_first_run_ = false;
  std::optional<byzccl::torch::DefectiveKernels> defect_;
};

}  // namespace example
