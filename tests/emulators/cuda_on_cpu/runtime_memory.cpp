// SPDX-License-Identifier: MIT
// The runtime emulator's memory and pools, and which device may access which allocation.

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <map>
#include <mutex>
#include <new>
#include <set>
#include <string>

#include "cuda_on_cpu/capture.hpp"
#include "cuda_on_cpu/runtime.hpp"
#include "cuda_on_cpu/stream.hpp"

struct CUmemPoolHandle_st {
  int device = 0;
  std::set<int> open_to;
};

using cuda_on_cpu::answer;
using cuda_on_cpu::check_unsafe;
using cuda_on_cpu::machine;

namespace {

constexpr std::align_val_t kAlignment{256};
/// The guard bytes after each block. They are NaN in every element type, so a kernel that reads
/// them computes NaN. A write to them is detected when the block is freed. ASan has its own red
/// zones.
#if defined(__SANITIZE_ADDRESS__)
constexpr std::size_t kGuard = 0;
#else
constexpr std::size_t kGuard = 64;
#endif
/// Each pair of bytes is 0xfff1. That is NaN in all types, and a signalling NaN in float64, whose
/// bits change even if a kernel only adds to it.
std::byte guard_at(const std::byte* at) {
  return std::byte{reinterpret_cast<std::uintptr_t>(at) % 2 == 0 ? std::uint8_t{0xf1}
                                                                 : std::uint8_t{0xff}};
}

struct Block {
  std::size_t bytes;
  cudaMemPool_t pool;  ///< null: not from a pool
  int file = -1;       ///< the file that other processes may map; -1: none
  bool is_pinned = false;
};

/// The content of a handle for other processes.
struct Shared {
  pid_t process;
  int file;
  std::size_t bytes;
};
constexpr std::size_t kLeastShared = std::size_t{2} << 20;

struct Ledger {
  std::mutex mutex;
  std::map<const std::byte*, Block> blocks;
  std::map<void*, std::size_t> opened;  ///< the sizes of blocks opened from other processes
};

Ledger& ledger() {
  static auto& the_ledger = *new Ledger;  // never destroyed: memory may be freed after main
  return the_ledger;
}

/// Returns the block that contains the address, or null. The caller must hold the ledger's mutex.
Block* block_around(const void* memory) {
  const auto* const at = static_cast<const std::byte*>(memory);
  const auto next = ledger().blocks.upper_bound(at);
  if (next == ledger().blocks.begin()) return nullptr;
  auto& [begin, block] = *std::prev(next);
  return at < begin + block.bytes ? &block : nullptr;
}

/// Allocates memory that other processes may map. Returns null on failure.
std::byte* map_file(std::size_t bytes, int& file) {
  file = memfd_create("device memory", MFD_CLOEXEC);
  if (file < 0) return nullptr;
  void* memory = MAP_FAILED;
  if (ftruncate(file, static_cast<off_t>(bytes)) == 0) {
    memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  }
  if (memory != MAP_FAILED) return static_cast<std::byte*>(memory);
  close(file);
  return nullptr;
}

void check_guard(const std::byte* end) {
  for (const std::byte* at = end; at < end + kGuard; ++at) {
    if (*at == guard_at(at)) continue;
    std::fprintf(stderr, "cuda_on_cpu: something wrote behind the end of its memory\n");
    std::abort();
  }
}

cudaError_t take_from(cudaMemPool_t pool, void** memory, std::size_t bytes, cudaStream_t stream) {
  if (pool == nullptr) return answer(cudaErrorInvalidValue);
  const cudaError_t error = cuda_on_cpu::allocate(memory, bytes);
  if (error != cudaSuccess || bytes == 0) return error;
  {
    const std::lock_guard lock(ledger().mutex);
    ledger().blocks.at(static_cast<const std::byte*>(*memory)).pool = pool;
  }
  if (cuda_on_cpu::is_captured(stream)) cuda_on_cpu::capture_memory(stream, *memory);
  return cudaSuccess;
}

}  // namespace

namespace cuda_on_cpu {

cudaError_t allocate(void** memory, std::size_t bytes, bool is_shared) {
  *memory = nullptr;
  if (bytes == 0) return cudaSuccess;
  ++counts_of_thread().allocations;
  note("cudaMalloc");
  int file = -1;
  auto* const block =
      is_shared ? map_file(bytes + kGuard, file)
                : static_cast<std::byte*>(::operator new(bytes + kGuard, kAlignment, std::nothrow));
  if (block == nullptr) return answer(cudaErrorMemoryAllocation);
  // Equal garbage on all ranks would hide a checksum of memory that nothing has written.
  int device = 0;
  cudaGetDevice(&device);
  std::memset(block, 0xcd + (getpid() + 2 * device) % 16,
              is_shared ? std::min(bytes, machine().shared_garbage) : bytes);
  for (std::byte* at = block + bytes; at < block + bytes + kGuard; ++at) *at = guard_at(at);
  const std::lock_guard lock(ledger().mutex);
  ledger().blocks[block] = {bytes, nullptr, file};
  *memory = block;
  return cudaSuccess;
}

void release(void* memory) {
  if (memory == nullptr) return;
  Block released{};
  {
    const std::lock_guard lock(ledger().mutex);
    const auto block = ledger().blocks.find(static_cast<const std::byte*>(memory));
    check_guard(block->first + block->second.bytes);
    released = block->second;
    ledger().blocks.erase(block);
  }
  if (released.file < 0) return ::operator delete(memory, kAlignment);
  munmap(memory, released.bytes + kGuard);
  close(released.file);
}

void fill(void* memory, int value, std::size_t bytes) {
  // madvise() refuses all memory but whole pages of a file.
  const bool may_free = value == 0 && bytes > 0 && bytes % kLeastShared == 0;
  if (!may_free || madvise(memory, bytes, MADV_REMOVE) != 0) std::memset(memory, value, bytes);
}

bool is_pinned(const void* memory) {
  const std::lock_guard lock(ledger().mutex);
  const Block* const block = block_around(memory);
  return block != nullptr && block->is_pinned;
}

bool reaches(int device, const void* memory) {
  const std::lock_guard lock(ledger().mutex);
  const Block* const block = block_around(memory);
  if (block == nullptr || block->pool == nullptr) return true;
  return block->pool->device == device || block->pool->open_to.contains(device);
}

}  // namespace cuda_on_cpu

cudaError_t cudaMalloc(void** memory, std::size_t bytes) {
  cuda_on_cpu::use_context(__func__);
  const cudaError_t error = check_unsafe();
  if (error != cudaSuccess) return answer(error);
  if (machine().malloc_waits) {
    usleep(50'000);
    cudaFree(nullptr);
  }
  const std::size_t largest = machine().largest_block;
  if (largest > 0 && bytes > largest) return answer(cudaErrorMemoryAllocation);
  return cuda_on_cpu::allocate(memory, bytes, bytes >= kLeastShared);
}

cudaError_t cudaIpcGetMemHandle(cudaIpcMemHandle_t* handle, void* memory) {
  cuda_on_cpu::use_context(__func__);
  const std::lock_guard lock(ledger().mutex);
  const auto block = ledger().blocks.find(static_cast<const std::byte*>(memory));
  if (block == ledger().blocks.end() || block->second.file < 0)
    return answer(cudaErrorInvalidValue);
  const Shared shared{getpid(), block->second.file, block->second.bytes};
  *handle = {};
  std::memcpy(handle, &shared, sizeof shared);
  return cudaSuccess;
}

cudaError_t cudaIpcOpenMemHandle(void** memory, cudaIpcMemHandle_t handle, unsigned flags) {
  cuda_on_cpu::use_context(__func__);
  if (flags != cudaIpcMemLazyEnablePeerAccess) return answer(cudaErrorInvalidValue);
  Shared shared{};
  std::memcpy(&shared, &handle, sizeof shared);
  if (shared.process == getpid()) return answer(cudaErrorInvalidValue);  // as in CUDA
  const std::string path =
      "/proc/" + std::to_string(shared.process) + "/fd/" + std::to_string(shared.file);
  const int file = open(path.c_str(), O_RDWR | O_CLOEXEC);
  if (file < 0) return answer(cudaErrorInvalidResourceHandle);
  void* const mapped = mmap(nullptr, shared.bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  if (mapped == MAP_FAILED) return answer(cudaErrorMemoryAllocation);
  if (const std::ptrdiff_t working = machine().working_ipc_bytes; working >= 0) {
    void* const rest = mmap(static_cast<std::byte*>(mapped) + working,
                            shared.bytes - static_cast<std::size_t>(working),
                            PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    if (rest == MAP_FAILED) return answer(cudaErrorMemoryAllocation);
  }
  const std::lock_guard lock(ledger().mutex);
  ledger().opened[mapped] = shared.bytes;
  *memory = mapped;
  return cudaSuccess;
}

cudaError_t cudaIpcCloseMemHandle(void* memory) {
  cuda_on_cpu::use_context(__func__);
  const std::lock_guard lock(ledger().mutex);
  const auto opened = ledger().opened.find(memory);
  if (opened == ledger().opened.end()) return answer(cudaErrorInvalidValue);
  munmap(memory, opened->second);
  ledger().opened.erase(opened);
  return cudaSuccess;
}

cudaError_t cudaMallocAsync(void** memory, std::size_t bytes, cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  static auto& pools = *new std::map<int, CUmemPoolHandle_st>;
  static std::mutex mutex;
  const std::lock_guard lock(mutex);
  const int device = cuda_on_cpu::current_device();
  return take_from(&pools.try_emplace(device, CUmemPoolHandle_st{device, {}}).first->second, memory,
                   bytes, stream);
}

cudaError_t cudaMemPoolCreate(cudaMemPool_t* pool, const cudaMemPoolProps* properties) {
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  if (properties->allocType != cudaMemAllocationTypePinned ||
      properties->location.type != cudaMemLocationTypeDevice) {
    return answer(cudaErrorInvalidValue);
  }
  const int device = properties->location.id;
  if (device < 0 || device >= machine().devices) return answer(cudaErrorInvalidDevice);
  *pool = new CUmemPoolHandle_st{device, {}};
  return cudaSuccess;
}

cudaError_t cudaMemPoolSetAttribute(cudaMemPool_t pool, cudaMemPoolAttr attribute, void* value) {
  const bool known = attribute == cudaMemPoolAttrReleaseThreshold ||
                     attribute == cudaMemPoolReuseAllowInternalDependencies;
  return pool != nullptr && known && value != nullptr ? cudaSuccess : answer(cudaErrorInvalidValue);
}

cudaError_t cudaMemPoolSetAccess(cudaMemPool_t pool, const cudaMemAccessDesc* list,
                                 std::size_t count) {
  if (const cudaError_t error = check_unsafe(); error != cudaSuccess) return answer(error);
  const std::lock_guard lock(ledger().mutex);
  for (std::size_t i = 0; i < count; ++i) {
    const auto& [location, flags] = list[i];
    if (location.type != cudaMemLocationTypeDevice || flags != cudaMemAccessFlagsProtReadWrite) {
      return answer(cudaErrorInvalidValue);
    }
    const bool own = location.id == pool->device;
    if (!own && !machine().peers_reach) return answer(cudaErrorInvalidDevice);
    pool->open_to.insert(location.id);
  }
  return cudaSuccess;
}

cudaError_t cudaMallocFromPoolAsync(void** memory, std::size_t bytes, cudaMemPool_t pool,
                                    cudaStream_t stream) {
  cuda_on_cpu::use_context(__func__);
  return take_from(pool, memory, bytes, stream);
}

cudaError_t cudaHostAlloc(void** memory, std::size_t bytes, unsigned) {
  cuda_on_cpu::use_context(__func__);
  const cudaError_t error = cudaMalloc(memory, bytes);
  const std::lock_guard lock(ledger().mutex);
  if (error == cudaSuccess && bytes > 0) block_around(*memory)->is_pinned = true;
  return error;
}

cudaError_t cudaFreeHost(void* memory) { return cudaFree(memory); }
