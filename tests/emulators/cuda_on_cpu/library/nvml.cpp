// SPDX-License-Identifier: MIT
// Replaces NVML in programs that run the library on the emulator. A handle is a device's number.

#include <cstdint>
#include <cstdio>
#include <cstring>

#include "csrc/device/cuda/nvlink.hpp"
#include "cuda_on_cpu/runtime.hpp"

namespace cuda_on_cpu::nvml {
namespace {

int device_by_uuid(const char* uuid, void** handle) {
  constexpr int kNotFound = 6;
  for (int device = 0; device < machine().devices; ++device) {
    char known[64];  // as cudaGetDeviceProperties() reports it
    std::snprintf(known, sizeof known, "GPU-64%02x0000-0000-0000-0000-000000000000", '0' + device);
    if (std::strcmp(uuid, known) != 0) continue;
    *handle = reinterpret_cast<void*>(std::intptr_t{device});
    return 0;
  }
  return kNotFound;
}

int p2p_status(void* device, void* peer, int capability, int* status) {
  constexpr int kNvlink = 2;
  constexpr int kNotSupported = 5;
  const auto island = [](void* handle) {
    const int size = machine().nvlink_island;
    return size == 0 ? 0 : reinterpret_cast<std::intptr_t>(handle) / size;
  };
  const bool has_link = capability != kNvlink || island(device) == island(peer);
  *status = machine().peers_reach && has_link ? 0 : kNotSupported;
  return 0;
}

[[maybe_unused]] const auto functions =
    byzccl::cuda::nvml() = {[] { return 0; }, device_by_uuid, p2p_status};

}  // namespace
}  // namespace cuda_on_cpu::nvml
