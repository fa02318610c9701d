// SPDX-License-Identifier: MIT
// Local checks of the arguments of a communicator's calls. Each find_*() returns an error message,
// or "" if the arguments are valid.

#pragma once

#include <byzccl/communicator.hpp>
#include <string>

#include "csrc/collective/call.hpp"

namespace byzccl {

/// Validates the options, and resolves `fused` and `fused_table` from the environment.
/// @throws InvalidArgument if an option is out of range
CommunicatorOptions check_options(CommunicatorOptions options, int ranks);

/// Resolves the defaults that depend on the device: `chunk_bytes`, and `fused` on the host.
CommunicatorOptions for_device(CommunicatorOptions options, const Device& device);

/// Checks the requirements that apply to every bucket.
std::string find_mistake(const collective::Bucket& bucket);
/// Checks for a misaligned pointer, which kernels cannot read.
std::string find_misaligned(const collective::Bucket& bucket);
/// Checks the additional requirements of a reduce_scatter.
std::string find_scatter_mistake(const collective::Bucket& bucket, int rank, int n);

}  // namespace byzccl
