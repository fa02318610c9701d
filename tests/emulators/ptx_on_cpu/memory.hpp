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

/// Whose memory it is: the host writes to its own unseen.
enum class Owner : std::uint8_t { kDevice, kHost };

/// Memory of the device, and of the host where a device may read it. Any thread may call these.
void* allocate(std::size_t bytes, Owner owner = Owner::kDevice);
void release(void* memory);
/// As memset() and memmove(), for memory of any kind.
void set_bytes(void* to, int value, std::size_t bytes);
void copy_bytes(void* to, const void* from, std::size_t bytes);

/// A block of that memory.
struct Allocation {
  const std::byte* begin = nullptr;
  std::size_t bytes = 0;
  Touches* touches = nullptr;  ///< for every four bytes
  std::shared_ptr<Written> written = nullptr;
};
/// The one in which all of this lies; null: there is none. Valid until the thread asks again.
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
  /// All threads have met: what they did before is no race with what they do from now on.
  void meet() { met_ = ++arena_->round; }
  void meet_in_warp(int warp) { warp_met_[static_cast<std::size_t>(warp)] = ++arena_->round; }
  /// Notes an access of a thread. Returns what is wrong with it; null: nothing.
  const char* note(int thread, const void* address, std::size_t bytes, Access access);

 private:
  static constexpr std::int16_t kSeveral = -1;
  /// The last accesses of one kind that are in no order with each other.
  struct Use {
    std::uint32_t round = 0;
    std::int16_t warp = 0;  // or kSeveral, and so is the thread
    std::int16_t thread = 0;
  };
  struct Byte {
    Use write, read, update;
  };
  /// One block after the other has it.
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
