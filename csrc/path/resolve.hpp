// SPDX-License-Identifier: MIT
// Turns options, a device and a rule into a Path or a refusal, for Python, C++ and C.

#pragma once

#include <byzccl/options.hpp>

#include "csrc/path/combinations.hpp"
#include "csrc/path/path.hpp"

namespace byzccl {

/// Where a communicator runs.
struct Platform {
  int ranks = 1;
  bool on_device = false;
  bool has_sum = true;  ///< as Transport::has_sum(); it matters only on a device
};

/// It reads the environment variable BYZCCL_FUSED. Pass later uses of the result to check().
/// @throws InvalidArgument if an option is out of range, or as check()
Path resolve(const CommunicatorOptions& options, const Platform& platform, const Use& use = {});

}  // namespace byzccl
