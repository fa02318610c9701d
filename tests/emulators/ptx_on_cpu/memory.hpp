// SPDX-License-Identifier: MIT
// Tracks which memory a kernel may access, and conflicts between its threads in shared memory.

#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "ptx_on_cpu/races.hpp"
#include "ptx_on_cpu/written.hpp"

namespace ptx_on_cpu {

/// The owner of an allocation. Host writes are not tracked, so host memory counts as written.
enum class Owner : std::uint8_t { kDevice, kHost };

/// Allocates and frees device memory, or host memory that a device may read. Thread-safe.
void* allocate(std::size_t bytes, Owner owner = Owner::kDevice);
void release(void* memory);
/// Like memset() and memmove(), for any kind of memory.
void set_bytes(void* to, int value, std::size_t bytes);
void copy_bytes(void* to, const void* from, std::size_t bytes);

/// One block from allocate().
struct Allocation {
  const std::byte* begin = nullptr;
  std::size_t bytes = 0;
  Touches* touches = nullptr;  ///< one per four bytes
  std::shared_ptr<Written> written = nullptr;
};
/// The allocation that contains the whole range, or null. Valid until this thread's next call.
const Allocation* find_allocation(const void* address, std::size_t bytes);

enum class Access : std::uint8_t { kRead, kWrite, kUpdate };  ///< an update is atomic

/// The shared memory of a block. Its addresses fit 32 bits, as kernels expect.
class SharedMemory {
 public:
  static constexpr std::size_t kMost = 48 << 10;

  explicit SharedMemory(std::size_t bytes);
  ~SharedMemory();
  SharedMemory(const SharedMemory&) = delete;
  SharedMemory& operator=(const SharedMemory&) = delete;

  std::byte* begin() const { return arena_->memory; }
  bool has(const void* address, std::size_t bytes) const;
  /// Records a block barrier: accesses before it cannot race with accesses after it.
  void meet() { met_ = ++arena_->round; }
  void meet_in_warp(int warp) { warp_met_[static_cast<std::size_t>(warp)] = ++arena_->round; }
  /// Records a thread's access. Returns a description of the race, or null if there is none.
  const char* note(int thread, const void* address, std::size_t bytes, Access access);

 private:
  static constexpr std::int16_t kSeveral = -1;
  /// The latest accesses of one kind that are unordered with respect to each other.
  struct Use {
    std::uint32_t round = 0;
    std::int16_t warp = 0;  // may be kSeveral, as may `thread`
    std::int16_t thread = 0;
  };
  struct Byte {
    Use write, read, update;
  };
  /// Successive blocks reuse an arena.
  struct Arena {
    std::byte* memory;
    std::uint32_t round = 0;
    std::vector<Byte> bytes{kMost};
  };
  static std::vector<std::unique_ptr<Arena>>& spare();

  std::unique_ptr<Arena> arena_;
  std::size_t bytes_;
  std::uint32_t met_;  // the round that began with the last barrier
  std::array<std::uint32_t, kMostThreads / kLanes> warp_met_{};
};

}  // namespace ptx_on_cpu
