// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/nvlink.hpp"

#include <dlfcn.h>

#include <byzccl/error.hpp>
#include <mutex>
#include <string>
#include <string_view>

namespace byzccl::cuda {
namespace {

constexpr int kNvlinkCapability = 2;  // NVML_P2P_CAPS_INDEX_NVLINK
constexpr int kP2pStatusOk = 0;       // NVML_P2P_STATUS_OK

Nvml load_nvml() {
  Nvml functions;
  void* const library = dlopen("libnvidia-ml.so.1", RTLD_NOW);  // It is never closed.
  if (library == nullptr) return functions;
  const auto find = [&]<class Function>(Function& function, const char* name) {
    function = reinterpret_cast<Function>(dlsym(library, name));
  };
  find(functions.init, "nvmlInit_v2");
  find(functions.device_by_uuid, "nvmlDeviceGetHandleByUUID");
  find(functions.p2p_status, "nvmlDeviceGetP2PStatus");
  return functions;
}

void check_nvml(int error, std::string_view call) {
  if (error != 0) throw Error(concat("NVLink cannot be detected: ", call, " returned ", error));
}

/// NVML writes a UUID as "GPU-" and groups of 8, 4, 4, 4 and 12 digits.
void* nvml_device(const cudaUUID_t& uuid) {
  constexpr std::string_view kDigits = "0123456789abcdef";
  std::string text = "GPU";
  for (int i = 0; i < 16; ++i) {
    if (i == 0 || i == 4 || i == 6 || i == 8 || i == 10) text += '-';
    const auto byte = static_cast<unsigned char>(uuid.bytes[i]);
    text += {kDigits[byte / 16], kDigits[byte % 16]};
  }
  void* device = nullptr;
  check_nvml(nvml().device_by_uuid(text.c_str(), &device), "nvmlDeviceGetHandleByUUID");
  return device;
}

}  // namespace

Nvml& nvml() {
  static Nvml functions = load_nvml();
  return functions;
}

bool has_nvlink(const cudaUUID_t& device, const cudaUUID_t& peer) {
  static std::mutex mutex;  // NCCL does not rely on NVML's thread safety either.
  const std::lock_guard lock(mutex);
  const Nvml& library = nvml();
  if (!library.init || !library.device_by_uuid || !library.p2p_status) {
    throw Error("NVLink cannot be detected without libnvidia-ml.so.1");
  }
  // As in NCCL, NVML is never shut down, so only the first call in a process is slow.
  check_nvml(library.init(), "nvmlInit");
  int status = -1;
  check_nvml(library.p2p_status(nvml_device(device), nvml_device(peer), kNvlinkCapability, &status),
             "nvmlDeviceGetP2PStatus");
  return status == kP2pStatusOk;
}

}  // namespace byzccl::cuda
