// SPDX-License-Identifier: MIT
// A rank's parameter, as the inspections of its model get it.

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
  /// It is compared among the ranks that give it this label. If that is empty, it is not compared.
  std::string label = "all";
  /// Whether its gradient is reduced and an optimizer trains it. Only then may it be overwritten.
  bool is_trained = true;
  /// The tensors that optimizers keep for it, such as "exp_avg". Give a count of steps as "step".
  std::map<std::string, at::Tensor> state = {};
  bool is_master = false;  ///< as in Row
  /// A checksum from its first update, if the first check comes too late to tell damage from ranks
  /// that have begun differently.
  std::optional<std::int64_t> origin = std::nullopt;
  /// It is the same on its replicas. The default is its name, with a number if an earlier parameter
  /// has the same.
  std::string key = {};
  at::Tensor local = {};     ///< its values on this rank, if it is a subclass such as DTensor
  at::Tensor gradient = {};  ///< as in Row
  bool is_learnt = false;    ///< as in Row
};
using HeldParameters = std::vector<HeldParameter>;

}  // namespace byzccl::torch::replicas
