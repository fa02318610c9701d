// SPDX-License-Identifier: MIT
// A team runs the same loop code on one CPU thread (Solo) or on one CUDA thread block
// (kernels/device/block_team.cuh).

#pragma once

#if defined(__CUDACC__)
#define BYZCCL_HD __host__ __device__
#else
#define BYZCCL_HD
#endif

namespace byzccl::rules {

/// A team of one thread, which processes every item.
struct Solo {
  template <class F>
  BYZCCL_HD void for_each(int count, F&& f) const {
    for (int i = 0; i < count; ++i) f(i);
  }
  /// Calls `f()` once.
  template <class F>
  BYZCCL_HD void once(F&& f) const {
    f();
  }
};

}  // namespace byzccl::rules
