// SPDX-License-Identifier: MIT
// Asks NVML whether two GPUs are connected by NVLink. CUDA does not name the kind of a link, and
// knows only the GPUs in CUDA_VISIBLE_DEVICES.

#pragma once

#include <cuda_runtime_api.h>

namespace byzccl::cuda {

/// Functions of the driver's libnvidia-ml.so.1, which return 0 on success. They are declared here
/// so that the build needs neither its header nor that library. A missing function is null.
struct Nvml {
  int (*init)() = nullptr;
  int (*device_by_uuid)(const char* uuid, void** device) = nullptr;
  int (*p2p_status)(void* device, void* peer, int capability, int* status) = nullptr;
};
/// The functions in use, which an emulator may replace.
Nvml& nvml();

/// Whether the GPUs reach each other over NVLink, directly or through NVSwitch.
/// @throws Error if NVML is missing or cannot tell
bool has_nvlink(const cudaUUID_t& device, const cudaUUID_t& peer);

}  // namespace byzccl::cuda
