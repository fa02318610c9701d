// SPDX-License-Identifier: MIT
// Lists the state of LibTorch's optimizers, whose members C++ cannot enumerate.

#pragma once

#include <ATen/core/Tensor.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace torch::optim {
class Optimizer;
}

namespace byzccl::torch {

/// Points into the state that an optimizer keeps for a parameter. The keys are those of Python.
struct KnownState {
  std::int64_t* step = nullptr;
  std::array<std::pair<std::string_view, const at::Tensor*>, 3> tensors = {};
};

/// All pointers are null before the parameter's first step, and unless the optimizer is_known().
KnownState state_of(::torch::optim::Optimizer& optimizer, const at::Tensor& parameter);

/// One parameter of an optimizer.
struct OptimizedParameter {
  at::Tensor parameter;
  std::size_t group = 0;
  std::size_t place = 0;  ///< within its group
  /// The optimizer's own memory, under the keys of Python's optimizers; empty before the first
  /// step. "step" is a scalar of int64 on the CPU that does not own its memory, so it is valid only
  /// until the optimizer loads or drops this state.
  NamedTensors state = {};
};

/// Returns the parameters in the order of the groups. It copies no values and launches no kernel.
std::vector<OptimizedParameter> parameters_of(::torch::optim::Optimizer& optimizer);

/// Whether it is torch's SGD, Adam, AdamW, Adagrad or RMSprop. Any other optimizer, even a derived
/// one, may keep state that parameters_of() does not list.
bool is_known(const ::torch::optim::Optimizer& optimizer);

/// Returns a name such as "torch::optim::LBFGS".
std::string type_name(const ::torch::optim::Optimizer& optimizer);

}  // namespace byzccl::torch
