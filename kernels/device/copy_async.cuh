// SPDX-License-Identifier: MIT
// Asynchronous copies from global to shared memory.

#pragma once

#include <cuda_pipeline_primitives.h>

#include "kernels/device/elements.cuh"

namespace byzccl::kernels {

/// Starts to copy 16 aligned bytes. The calling thread sees them after await_copies(), and other
/// threads after a subsequent barrier.
template <class P>
__device__ void copy_async(P& to, const void* from) {
  static_assert(sizeof(P) == 16);
  __pipeline_memcpy_async(&to, from, sizeof(P));
}

/// Commits the copies since the last commit as one batch, which may be empty.
__device__ inline void commit_copies() { __pipeline_commit(); }

/// Returns when all batches but the last `kBehind` have completed.
template <int kBehind>
__device__ void await_copies() {
  __pipeline_wait_prior(kBehind);
}

}  // namespace byzccl::kernels
