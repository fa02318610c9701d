// SPDX-License-Identifier: MIT
// Ranks that are processes, with an all-gather through shared memory.

#pragma once

#include <functional>
#include <string>

#include "csrc/device/fused.hpp"

namespace byzccl::test {

/// Forks a process for each rank, which returns an error message or an empty string. Each gathers
/// at most 4 KiB at a time. Call it before starting any thread or using a GPU.
/// @return the errors of all ranks; empty if there are none
std::string run_processes(int ranks,
                          const std::function<std::string(int rank, const Gather& gather)>& reduce);

}  // namespace byzccl::test
