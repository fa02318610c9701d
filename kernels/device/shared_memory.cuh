// SPDX-License-Identifier: MIT
// The only accessor of a block's shared memory. The kernel's launch must request sizeof(Layout)
// bytes.

#pragma once

#include <cuda_runtime.h>

namespace byzccl::kernels {

/// Returns the shared memory, uninitialised and aligned to 16 bytes.
template <class Layout>
__device__ Layout& shared_memory() {
#if defined(__CUDACC__)
  extern __shared__ __align__(16) unsigned char arena[];
  return *reinterpret_cast<Layout*>(arena);
#else
  return *static_cast<Layout*>(cuda_on_cpu::shared_memory(sizeof(Layout)));
#endif
}

}  // namespace byzccl::kernels
