// SPDX-License-Identifier: MIT
// The calls of the driver that torch makes, and those of the runtime that need CUDA's own structs.

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <string_view>

#include "torch_on_cpu/runtime.hpp"

CUresult cuDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice /*device*/, unsigned* flags, int* active) {
  *flags = 0;
  *active = 1;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  static char any;  // Torch only asks whether there is one.
  *context = reinterpret_cast<CUcontext>(&any);
  return CUDA_SUCCESS;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  std::string_view("CUDA emulator").copy(properties->name, sizeof properties->name);
  properties->uuid.bytes[0] = static_cast<char>(device + 1);
  properties->major = 9;
  std::size_t free = 0;
  cudaMemGetInfo(&free, &properties->totalGlobalMem);
  return cudaDeviceGetAttribute(&properties->multiProcessorCount, cudaDevAttrMultiProcessorCount,
                                device);
}

/// Torch asks only whether host memory is pinned.
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* memory) {
  *attributes = {};
  if (torch_on_cpu::is_pinned(memory)) attributes->type = cudaMemoryTypeHost;
  return cudaSuccess;
}
