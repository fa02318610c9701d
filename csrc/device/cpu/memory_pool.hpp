// SPDX-License-Identifier: MIT
// A pool that reuses large blocks, because faulting in fresh pages costs more than sending them.

#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <mutex>
#include <set>

namespace byzccl::cpu {

/// At first the pool holds no more than the peak of memory in use, so it frees the large block of
/// DDP's first step, which has a single bucket. Once a program asks again for a size that was
/// freed, its sizes alternate, and the pool holds up to twice the peak. Thread-safe.
class MemoryPool : public std::enable_shared_from_this<MemoryPool> {
 public:
  static constexpr std::size_t kAlignment = 64;
  /// Smaller blocks are left to the system's allocator.
  static constexpr std::size_t kLeastKept = std::size_t{1} << 18;

  static std::shared_ptr<MemoryPool> make() {
    return std::shared_ptr<MemoryPool>(new MemoryPool());
  }
  ~MemoryPool();
  MemoryPool(const MemoryPool&) = delete;
  MemoryPool& operator=(const MemoryPool&) = delete;

  /// Returns at least `bytes` of uninitialized memory, aligned to 64. The last owner returns it to
  /// the pool, even if the pool's own owner is gone by then.
  std::shared_ptr<void> allocate(std::size_t bytes);

  /// The number of idle bytes in the pool.
  std::size_t kept();

 private:
  MemoryPool() = default;
  void give_back(void* block, std::size_t bytes) noexcept;
  void drop_idle(std::size_t most);

  std::mutex mutex_;
  std::multimap<std::size_t, void*> idle_;  // by size
  std::size_t idle_bytes_ = 0;
  std::size_t used_bytes_ = 0;
  std::size_t most_used_ = 0;
  std::set<std::size_t> freed_sizes_;
  bool sizes_alternate_ = false;
};

}  // namespace byzccl::cpu
