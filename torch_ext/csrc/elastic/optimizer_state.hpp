// SPDX-License-Identifier: MIT
// Lists the state of LibTorch's optimizers, whose members C++ cannot enumerate.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstddef>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace torch::optim {
class Optimizer;
}

namespace byzccl::torch {

/// One parameter of an optimizer.
struct OptimizedParameter {
  at::Tensor parameter;
  std::size_t group = 0;
  std::size_t place = 0;  ///< within its group
  /// The optimizer's own memory, under the keys of Python's optimizers; empty before the first
  /// step. "step" is a scalar of int64 on the CPU that does not own its memory, so it is valid only
  /// until the optimizer loads or drops this state.
  NamedTensors state = {};
  bool is_known = true;  ///< If false, the parameter has a state of a type that cannot be listed.
};

/// Returns the parameters in the order of the groups. It copies no values and launches no kernel.
std::vector<OptimizedParameter> parameters_of(::torch::optim::Optimizer& optimizer);

/// Whether it is torch's SGD, Adam, AdamW, Adagrad or RMSprop. Any other optimizer, even a derived
/// one, may keep state that parameters_of() does not list.
bool is_known(const ::torch::optim::Optimizer& optimizer);

/// Returns a name such as "torch::optim::LBFGS".
std::string type_name(const ::torch::optim::Optimizer& optimizer);

}  // namespace byzccl::torch
