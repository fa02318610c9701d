// SPDX-License-Identifier: MIT
// The buffers in a repair. Healthy ranks may each have their own, so no vote can tell damage.

#pragma once

#include <string>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch::replicas {

/// Returns aliases of the buffers that a repair can replace, whose writes autograd does not see.
/// @param are_statistics  selects either the running statistics or all others
NamedTensors replaceable_buffers(const NamedTensors& buffers, bool are_statistics);

/// Returns the name of a running statistic with a value that no data explain, or an empty text. It
/// waits for the devices.
std::string find_ruined_statistic(const NamedTensors& buffers);

/// Overwrites the buffers in `own` that are not finite or far larger than in `usual`, where they
/// must be finite. A layer's mean and variance are replaced together.
/// @param own    from replaceable_buffers()
/// @param usual  the values of healthy ranks, in the same order
void replace_ruined_buffers(const NamedTensors& own, const NamedTensors& usual);

}  // namespace byzccl::torch::replicas
