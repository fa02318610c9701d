// SPDX-License-Identifier: MIT
// The allocator for device memory.

#pragma once

#include <byzccl/cuda_device.hpp>
#include <cstddef>
#include <memory>

namespace byzccl::cuda {

/// The allocator last passed to set_memory(); null means the device's stream-ordered pool.
std::shared_ptr<Memory> memory_source();

/// Allocates from the device's stream-ordered pool, even if there is another allocator.
std::shared_ptr<void> allocate_from_pool(std::size_t bytes, CUstream_st* stream);

}  // namespace byzccl::cuda
