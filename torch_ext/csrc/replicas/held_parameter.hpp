// SPDX-License-Identifier: MIT
// A parameter of a C++ loop, as the inspections of its model get it.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

namespace byzccl::torch::replicas {

struct HeldParameter {
  std::string name;
  at::Tensor parameter;
  bool is_compared = true;  ///< whether it must be equal on all replicas
  /// Whether its gradient is reduced and an optimizer trains it. Only then may it be overwritten.
  bool is_trained = true;
  /// The tensors that optimizers keep for it, such as "exp_avg". Give a count of steps as "step".
  std::map<std::string, at::Tensor> state = {};
  bool is_master = false;  ///< as in Row
  /// A checksum from its first update, if the first check comes too late to tell damage from ranks
  /// that have begun differently.
  std::optional<std::int64_t> origin = std::nullopt;
};
using HeldParameters = std::vector<HeldParameter>;

}  // namespace byzccl::torch::replicas
