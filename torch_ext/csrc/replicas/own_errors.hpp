// SPDX-License-Identifier: MIT
// Reports a rank's failed operators when no merge of the ranks' results is in sight.

#pragma once

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::replicas {

/// Warns of this rank's errors, unless they have confirmed its device. If no other rank has read
/// some of them, the log says that the run has failed. The record stays equal on all ranks.
void tell_own_errors(health::Monitor& monitor, const Verifier& verifier);

}  // namespace byzccl::torch::replicas
