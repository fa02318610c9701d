// SPDX-License-Identifier: MIT
// The devices of the runtime emulator. They are small, so that benchmarks finish quickly on them.

#include <execinfo.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <set>
#include <utility>

#include "cuda_on_cpu/runtime.hpp"

using cuda_on_cpu::answer;
using cuda_on_cpu::machine;

namespace {

constexpr int kCacheBytes = 4096;
constexpr std::size_t kMemoryBytes = std::size_t{1} << 30;

thread_local int the_current_device = 0;
thread_local int device_of_rank = -1;
// The accesses are relaxed, so that they hide no race from TSan.
std::array<std::atomic<bool>, 1024> contexts{};
std::atomic<int> first_context = -1;

bool exists(int device) { return device >= 0 && device < machine().devices; }

int multiprocessors() { return std::max(1, machine().multiprocessors); }

}  // namespace

namespace cuda_on_cpu {

Machine& machine() {
  // Programs other than the tests set the number of devices through the environment.
  static const char* const devices = std::getenv("CUDA_ON_CPU_DEVICES");
  static auto& the_machine =  // never destroyed: an abort may end after main
      *new Machine{.devices = devices == nullptr ? 1 : std::atoi(devices)};
  return the_machine;
}

int current_device() { return the_current_device; }

void use_context(const char* call) {
  constexpr auto kRelaxed = std::memory_order_relaxed;
  const int device = the_current_device;
  int own = device_of_rank;
  if (own < 0 && !contexts.at(device).exchange(true, kRelaxed)) {
    first_context.compare_exchange_strong(own, device, kRelaxed);
    if (std::getenv("CUDA_ON_CPU_ONE_CONTEXT") == nullptr) return;
  }
  if (own < 0 || own == device) return;
  std::fprintf(stderr, "cuda_on_cpu: %s creates a context on device %d, in a rank of device %d\n",
               call, device, own);
  std::array<void*, 32> frames{};
  backtrace_symbols_fd(frames.data(), backtrace(frames.data(), frames.size()), STDERR_FILENO);
  std::abort();
}

bool has_context(int device) {
  return device_of_rank < 0 ? contexts.at(device).load(std::memory_order_relaxed)
                            : device == device_of_rank;
}

void join_rank(int device) { device_of_rank = device; }

}  // namespace cuda_on_cpu

cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  cuda_on_cpu::use_context(__func__);
  *least = 0;
  *greatest = -5;
  return cudaSuccess;
}

// The runtime under torch replaces it with one that obeys CUDA_VISIBLE_DEVICES.
[[gnu::weak]] cudaError_t cudaGetDeviceCount(int* count) {
  *count = machine().devices;
  return cudaSuccess;
}

cudaError_t cudaGetDevice(int* device) {
  *device = the_current_device;
  return cudaSuccess;
}

cudaError_t cudaSetDevice(int device) {
  if (!exists(device)) return answer(cudaErrorInvalidDevice);
  the_current_device = device;
  cuda_on_cpu::use_context(__func__);
  return cudaSuccess;
}

cudaError_t cudaDeviceCanAccessPeer(int* can, int device, int peer) {
  if (!exists(device) || !exists(peer)) return answer(cudaErrorInvalidDevice);
  *can = device != peer && machine().peers_reach ? 1 : 0;
  return cudaSuccess;
}

cudaError_t cudaDeviceEnablePeerAccess(int peer, unsigned flags) {
  cuda_on_cpu::use_context(__func__);
  static std::mutex mutex;
  static std::set<std::pair<int, int>> enabled;
  if (flags != 0) return answer(cudaErrorInvalidValue);
  if (!exists(peer) || peer == the_current_device || !machine().peers_reach) {
    return answer(cudaErrorInvalidDevice);
  }
  const std::lock_guard lock(mutex);
  const bool is_new = enabled.emplace(the_current_device, peer).second;
  return is_new ? cudaSuccess : answer(cudaErrorPeerAccessAlreadyEnabled);
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (!exists(device)) return answer(cudaErrorInvalidDevice);
  const cudaUUID_t uuid{{'d', static_cast<char>('0' + device)}};
  *properties = {"CUDA emulator", uuid, kMemoryBytes, 9, 0, multiprocessors(), kCacheBytes};
  return cudaSuccess;
}

cudaError_t cudaDeviceGetAttribute(int* value, cudaDeviceAttr attribute, int device) {
  if (!exists(device)) return answer(cudaErrorInvalidDevice);
  *value = attribute == cudaDevAttrL2CacheSize ? kCacheBytes : multiprocessors();
  return cudaSuccess;
}

cudaError_t cudaDriverGetVersion(int* version) {
  *version = 0;  // as on a machine without a driver
  return cudaSuccess;
}

cudaError_t cudaRuntimeGetVersion(int* version) {
  *version = CUDART_VERSION;
  return cudaSuccess;
}

cudaError_t cudaMemGetInfo(std::size_t* free, std::size_t* total) {
  cuda_on_cpu::use_context(__func__);
  *free = *total = kMemoryBytes;
  return cudaSuccess;
}
