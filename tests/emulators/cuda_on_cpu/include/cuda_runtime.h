// SPDX-License-Identifier: MIT
// CUDA C++ for the host compiler: maps the built-ins of kernel code to calls of the device
// emulator.

#pragma once

#include <cuda_runtime_api.h>

#include <bit>
#include <cmath>
#include <functional>
#include <source_location>
#include <type_traits>
#include <utility>

#include "cuda_on_cpu/lane.hpp"
#include "cuda_on_cpu/runtime.hpp"

#define __global__
#define __device__
#define __host__
#define __forceinline__ inline
#define __launch_bounds__(...)
#define __grid_constant__

inline void __syncthreads(std::source_location here = std::source_location::current()) {
  cuda_on_cpu::block_barrier(here);
}

template <class T>
T __shfl_xor_sync(unsigned mask, T value, int lane_mask,
                  std::source_location here = std::source_location::current()) {
  static_assert(std::is_trivially_copyable_v<T> && sizeof(T) <= 8);
  T result;
  cuda_on_cpu::shuffle_xor(mask, lane_mask, &value, &result, sizeof(T), here);
  return result;
}

template <class T>
T __shfl_sync(unsigned mask, T value, int lane,  // NOLINT: CUDA's name
              std::source_location here = std::source_location::current()) {
  return __shfl_xor_sync(mask, value, static_cast<int>((threadIdx.x ^ lane) % 32), here);
}

inline unsigned __ballot_sync(unsigned mask, bool holds,  // NOLINT: CUDA's name
                              std::source_location here = std::source_location::current()) {
  return __shfl_xor_sync(mask, unsigned{holds} << threadIdx.x % 32, cuda_on_cpu::kAllLanes, here);
}

inline int __popcll(unsigned long long bits) { return std::popcount(bits); }  // NOLINT: CUDA's name

/// Orders no memory here. No kernel relies on that, and the emulated CUB has no accesses to order.
inline void __syncwarp() { __shfl_xor_sync(~0u, 0, 0); }

inline void __nanosleep(unsigned) { cuda_on_cpu::back_off(); }

struct cudaLaunchAttribute {
  cudaLaunchAttributeID id;
  cudaLaunchAttributeValue val;
};

struct cudaLaunchConfig_t {
  dim3 gridDim;
  dim3 blockDim;
  std::size_t dynamicSmemBytes;
  cudaStream_t stream;
  cudaLaunchAttribute* attrs;
  unsigned numAttrs;
};

/// Arguments are copied at once, as CUDA does.
template <class... Parameters, class... Arguments>
cudaError_t cudaLaunchKernelEx(const cudaLaunchConfig_t* config, void (*kernel)(Parameters...),
                               Arguments&&... arguments) {
  auto body = [kernel, ... copies = Parameters(std::forward<Arguments>(arguments))] {
    kernel(copies...);
  };
  cuda_on_cpu::note("cudaLaunchKernel", reinterpret_cast<const void*>(kernel));
  return cuda_on_cpu::enqueue_grid({.blocks = config->gridDim,
                                    .threads = config->blockDim,
                                    .shared_bytes = config->dynamicSmemBytes,
                                    .cooperative = config->numAttrs > 0},
                                   std::move(body), config->stream);
}
