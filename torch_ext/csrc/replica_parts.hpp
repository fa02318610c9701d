// SPDX-License-Identifier: MIT
// The state that all replicas of a C++ model share, as named tensors.

#pragma once

#include <vector>

#include "byzccl_rendezvous.hpp"
#include "drift.hpp"

namespace byzccl::torch {

/// Parameters, buffers, and the state and learning rates of `optimizer`, which may be null. Alike
/// in order on all ranks.
/// @throws InvalidArgument for a tensor that is not dense, and an optimizer whose state is unknown
std::vector<ReplicaPart> parts_of(const NamedTensors& parameters, const NamedTensors& buffers,
                                  ::torch::optim::Optimizer* optimizer);

bool has_state(const ::torch::optim::Optimizer& optimizer);

/// Makes the tensors that an optimizer has after its first step. Their values, and what becomes of
/// the parameters, do not matter: they are those of a rank that joins.
void begin_state(::torch::optim::Optimizer& optimizer);

}  // namespace byzccl::torch
