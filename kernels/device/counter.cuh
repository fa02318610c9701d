// SPDX-License-Identifier: MIT
// Atomic counters that blocks add to in any order.

#pragma once

#include "kernels/device/flag.cuh"

namespace byzccl::kernels {

/// Atomically adds `sum` to `total`, modulo 2^64.
__device__ inline void add_to(std::uint64_t& total, std::uint64_t sum) {
  static_assert(sizeof(unsigned long long) == sizeof total);
  if (sum == 0) return;
  DeviceCounter(reinterpret_cast<unsigned long long&>(total))
      .fetch_add(sum, ::cuda::memory_order_relaxed);
}

}  // namespace byzccl::kernels
