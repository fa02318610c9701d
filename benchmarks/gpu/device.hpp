// SPDX-License-Identifier: MIT
// Properties of the GPU that is measured.

#pragma once

#include <cstddef>

#include "benchmarks/common/machine.hpp"

namespace byzccl::bench {

/// Whether a CUDA device is present.
bool has_device();

/// Returns the name, compute capability, SM count, L2 cache size, memory size, driver and runtime
/// versions, and machine_facts().
Facts device_facts();

std::size_t cache_bytes();  ///< the L2 cache size
std::size_t free_bytes();   ///< the device memory that is currently free
unsigned multiprocessors();

}  // namespace byzccl::bench
