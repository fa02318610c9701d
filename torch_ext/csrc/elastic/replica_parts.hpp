// SPDX-License-Identifier: MIT
// The state that all replicas of a C++ model share, as named tensors.

#pragma once

#include <vector>

#include "torch_ext/csrc/byzccl_rendezvous.hpp"
#include "torch_ext/csrc/elastic/drift.hpp"

namespace byzccl::torch {

/// Returns the parameters, the buffers, and the state and learning rates of `optimizer`, which may
/// be null. The order is the same on all ranks.
/// @throws InvalidArgument for a tensor that is not dense, or an unsupported optimizer
std::vector<ReplicaPart> parts_of(const NamedTensors& parameters, const NamedTensors& buffers,
                                  ::torch::optim::Optimizer* optimizer);

/// For each parameter, in the order of the groups: whether the optimizer has a state for it.
std::vector<bool> has_state(const ::torch::optim::Optimizer& optimizer);

/// Creates and removes states until has_state() equals `wanted`. A state is created by a step, so
/// the caller must overwrite it and its parameter afterwards.
void match_state(::torch::optim::Optimizer& optimizer, const std::vector<bool>& wanted);

}  // namespace byzccl::torch
