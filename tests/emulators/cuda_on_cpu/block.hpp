// SPDX-License-Identifier: MIT
// A running thread block: the state that its lanes share, and how they synchronize.

#pragma once

#include <cstddef>
#include <cstring>
#include <list>
#include <memory>
#include <source_location>
#include <string>
#include <vector>

#include "cuda_on_cpu/device.hpp"

namespace cuda_on_cpu {

inline constexpr unsigned kWarp = 32;

struct Copy {
  void* to = nullptr;
  const void* from = nullptr;
  std::size_t bytes = 0;
  std::size_t zeros = 0;
};

/// The copies that a lane has enqueued. It allocates nothing in a kernel that has none.
struct LaneCopies {
  std::list<std::vector<Copy>> committed;  ///< the batches, in order
  std::vector<Copy> open;
};

class Block {
 public:
  Block(const GridShape& shape, uint3 index);
  virtual ~Block() = default;
  Block(const Block&) = delete;
  Block& operator=(const Block&) = delete;

  virtual void barrier(std::source_location here) = 0;
  virtual void shuffle(int lane_mask, const void* value, void* result, std::size_t bytes,
                       std::source_location here) = 0;
  virtual void back_off() = 0;

  void* shared_memory(std::size_t bytes);
  /// Copies that each lane has enqueued.
  LaneCopies& copies(unsigned lane) { return copies_[lane]; }
  unsigned size() const { return shape_.threads.x; }
  unsigned warps() const { return (size() + kWarp - 1) / kWarp; }
  /// Lanes of warp `warp`: the last one may have fewer.
  unsigned warp_size(unsigned warp) const;
  std::string name() const;

 protected:
  /// Makes lane `lane` the one that runs on this thread.
  void enter(unsigned lane);

 private:
  const GridShape shape_;
  const uint3 index_;
  std::unique_ptr<std::byte[]> shared_;
  std::vector<LaneCopies> copies_;
};

inline std::string to_text(std::source_location place) {
  return std::string(place.file_name()) + ":" + std::to_string(place.line());
}

// These two run at every barrier of every lane, so they avoid building strings.
inline bool is_same(const std::source_location& a, const std::source_location& b) {
  return a.line() == b.line() &&
         (a.file_name() == b.file_name() || std::strcmp(a.file_name(), b.file_name()) == 0);
}
inline bool is_dropped(const std::source_location& place) {
  const std::optional<Place>& dropped = device().dropped;
  return dropped && dropped->second == place.line() && dropped->first == place.file_name();
}

/// The two implementations of run_grid().
void run_fibers(const GridShape& shape, const std::function<void()>& lane);
void run_os_threads(const GridShape& shape, const std::function<void()>& lane);

/// 0 .. count - 1 in an order that `seed` fixes.
std::vector<unsigned> shuffled(unsigned count, std::uint64_t seed);

}  // namespace cuda_on_cpu
