// SPDX-License-Identifier: MIT
// Atomic flags. Apart from barriers, only release and acquire on these order memory between
// threads.

#pragma once

#include <cuda_runtime.h>

#include <cstdint>
#include <cuda/atomic>

namespace byzccl::kernels {

/// Seen by all threads of the device.
using DeviceFlag = ::cuda::atomic_ref<unsigned, ::cuda::thread_scope_device>;
/// Seen by all devices and by the host.
using SystemFlag = ::cuda::atomic_ref<unsigned, ::cuda::thread_scope_system>;
/// A counter for relaxed updates, which order no other accesses.
using DeviceCounter = ::cuda::atomic_ref<unsigned long long, ::cuda::thread_scope_device>;

/// Atomically adds `sum` to `total`, modulo 2^64.
__device__ inline void add_to(std::uint64_t& total, std::uint64_t sum) {
  static_assert(sizeof(unsigned long long) == sizeof total);
  if (sum == 0) return;
  DeviceCounter(reinterpret_cast<unsigned long long&>(total))
      .fetch_add(sum, ::cuda::memory_order_relaxed);
}

/// Every loop that spins on a flag calls this, to let the thread that will set the flag run.
__device__ inline void back_off() { __nanosleep(64); }

}  // namespace byzccl::kernels
