// SPDX-License-Identifier: MIT
// The function through which all kernels are launched.

#pragma once

#include <cuda_runtime.h>

#include <byzccl/error.hpp>
#include <cstddef>
#include <cstdint>
#include <utility>

namespace byzccl::kernels {

/// The maximum number of blocks in a grid. Kernels cover larger inputs with grid-stride loops.
inline constexpr std::int64_t kMaxBlocks = 2147483647;

struct LaunchShape {
  std::int64_t blocks = 1;
  unsigned threads = 1;    ///< per block
  std::size_t shared = 0;  ///< bytes of shared memory per block, at most 48 KiB
  bool together = false;   ///< cooperative launch: blocks may wait for each other
};

/// Enqueues kernel(arguments...).
/// @throws CudaError with `name` if the launch fails
template <class... Parameters, class... Arguments>
void launch(const char* name, void (*kernel)(Parameters...), LaunchShape shape, cudaStream_t stream,
            Arguments&&... arguments) {
  cudaLaunchConfig_t config{};
  config.gridDim = dim3(static_cast<unsigned>(shape.blocks));
  config.blockDim = dim3(shape.threads);
  config.dynamicSmemBytes = shape.shared;
  config.stream = stream;
  cudaLaunchAttribute cooperative{};
  cooperative.id = cudaLaunchAttributeCooperative;
  cooperative.val.cooperative = 1;
  config.attrs = &cooperative;
  config.numAttrs = shape.together ? 1 : 0;
  const cudaError_t error =
      cudaLaunchKernelEx(&config, kernel, std::forward<Arguments>(arguments)...);
  if (error != cudaSuccess) {
    cudaGetLastError();  // clear the error, so that a later call does not report it again
    throw CudaError(concat("cannot launch ", name, ": ", cudaGetErrorString(error)));
  }
}

}  // namespace byzccl::kernels
