// SPDX-License-Identifier: MIT
// The allocator for device memory.

#pragma once

#include <byzccl/cuda_device.hpp>
#include <memory>

namespace byzccl::cuda {

/// The allocator last passed to set_memory(); null means the device's stream-ordered pool.
std::shared_ptr<Memory> memory_source();

}  // namespace byzccl::cuda
