// SPDX-License-Identifier: MIT
// The calls of the driver that torch makes, and those of the runtime that need CUDA's own structs.

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <cstdlib>
#include <sstream>
#include <string_view>

#include "torch_on_cpu/runtime.hpp"

CUresult cuDriverGetVersion(int* version) {
  *version = CUDA_VERSION;
  return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxGetState(CUdevice device, unsigned* flags, int* active) {
  *flags = 0;
  *active = torch_on_cpu::has_context(device) ? 1 : 0;
  return CUDA_SUCCESS;
}

CUresult cuCtxGetCurrent(CUcontext* context) {
  static char any;  // Torch only asks whether there is one.
  *context = reinterpret_cast<CUcontext>(&any);
  return CUDA_SUCCESS;
}

/// Returns the device's entry in CUDA_VISIBLE_DEVICES, if it has one. CUDA_ON_CPU_DEVICES still
/// gives the number of devices.
static int number_on_host(int device) {
  const char* const visible = std::getenv("CUDA_VISIBLE_DEVICES");
  std::istringstream entries(visible != nullptr ? visible : "");
  int number = device;
  for (int index = 0; index <= device; ++index) {
    if (!(entries >> number)) return device;
    entries.ignore();
  }
  return number;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  *properties = {};
  std::string_view("CUDA emulator").copy(properties->name, sizeof properties->name);
  properties->uuid.bytes[0] = static_cast<char>(number_on_host(device) + 1);
  properties->major = 9;
  properties->totalGlobalMem = torch_on_cpu::memory_bytes();
  return cudaDeviceGetAttribute(&properties->multiProcessorCount, cudaDevAttrMultiProcessorCount,
                                device);
}

/// Torch asks only whether host memory is pinned.
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* memory) {
  *attributes = {};
  if (torch_on_cpu::is_pinned(memory)) attributes->type = cudaMemoryTypeHost;
  return cudaSuccess;
}
