// SPDX-License-Identifier: MIT
// What a transport needs to know about the fused kernels before a communicator exists.

#pragma once

#include <byzccl/options.hpp>

namespace byzccl {

/// Whether a communicator with these options fuses some calls where the devices allow it. An
/// invalid BYZCCL_FUSED counts as allowing it; the communicator's constructor reports that.
bool may_fuse(const CommunicatorOptions& options);

}  // namespace byzccl
