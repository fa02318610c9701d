// SPDX-License-Identifier: MIT
// Finds data races in device memory: accesses that are ordered neither by a flag that one block
// releases and another acquires, nor by one grid ending before another begins.

#pragma once

#include <array>
#include <atomic>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <unordered_map>
#include <utility>
#include <vector>

namespace ptx_on_cpu {

/// The memory order of an access. All but kPlain are atomic.
enum class Order : std::uint8_t { kPlain, kRelaxed, kAcquire, kRelease, kBoth };

inline constexpr int kLanes = 32;
inline constexpr int kMostThreads = 1024;  ///< per block

/// The last access to four bytes: its block, time, thread and byte mask, or 0 if there was none.
using Touch = std::uint64_t;
struct Touches {
  std::atomic<Touch> write{0};
  std::atomic<Touch> read{0};
  /// An older access that still matters: a write to other bytes, or a read that is unordered with a
  /// later read.
  std::atomic<Touch> other{0};
};

/// A vector clock: for each block, the time up to which its accesses are known to be complete. The
/// upper half of a key may restrict the entry to one warp or one thread.
using Clock = std::unordered_map<std::uint64_t, std::uint32_t>;

/// Reserves globally unique numbers for the blocks of one running grid.
class GridNumbers {
 public:
  explicit GridNumbers(unsigned blocks);
  ~GridNumbers();
  GridNumbers(const GridNumbers&) = delete;
  GridNumbers& operator=(const GridNumbers&) = delete;

  std::uint32_t first() const { return first_; }
  /// All blocks with a lower number than this ended before any currently running grid began.
  static std::uint32_t oldest();
  /// Whether a block's accesses up to `time` were complete when this grid began: the block had
  /// ended, or a grid that had ended had seen them.
  bool is_over(std::uint32_t block, std::uint32_t time) const;
  /// The accesses that were complete when this grid began, but that other grids may not know about.
  const Clock& left() const { return left_; }
  /// Records that a block ends at `time`, and passes what it has seen on to grids that begin later.
  static void leave(std::uint32_t block, std::uint32_t time, Clock seen);

 private:
  struct Range {
    std::uint32_t first;
    std::uint32_t end;
    std::uint32_t oldest;  // the first block of the oldest grid that ran when this one began
  };
  struct Running {
    std::mutex mutex;
    std::uint32_t next = 1;
    std::vector<Range> grids;
    Clock left;  // merged from the blocks that have ended
  };
  static Running& running();

  std::uint32_t first_;
  std::vector<Range> beside_;  // the grids that ran when this one began
  Clock left_;                 // Running::left at that time
};

/// Tracks which accesses each thread of a block has seen. Only a barrier passes a thread's accesses
/// and acquires on to the rest of its block, even within a warp.
/// It can miss races: it remembers only three accesses per four bytes, a barrier of some lanes
/// counts for their whole warp, and atomic accesses never race.
class BlockHistory {
 public:
  BlockHistory(const GridNumbers& grid, unsigned index)
      : grid_(grid), block_(grid.first() + index), seen_(grid.left()) {}
  ~BlockHistory();
  BlockHistory(const BlockHistory&) = delete;
  BlockHistory& operator=(const BlockHistory&) = delete;

  /// Records a block barrier.
  void meet();
  void meet_in_warp(int warp);
  /// Records a plain access at `offset` in the allocation that `touches` belongs to. Returns a
  /// description of the race, or null if there is none.
  const char* note(Touches* touches, std::size_t offset, std::size_t bytes, int thread,
                   bool writes);
  /// Call this before a store to `flag` that other threads may acquire.
  void release(const void* flag, int thread);
  /// Call this after an acquiring load from `flag`.
  void acquire(const void* flag, int thread);

 private:
  /// The clocks that a thread has acquired since the block's last barrier.
  struct Acquired {
    Clock seen;
    std::shared_ptr<const Clock> last;  // a polling loop acquires the same clock repeatedly
  };

  bool is_ordered(Touch touch, int thread) const;

  const GridNumbers& grid_;
  const std::uint32_t block_;
  std::uint32_t time_ = 1;
  std::uint32_t met_ = 1;  // the time that began with the last barrier
  std::array<std::uint32_t, kMostThreads / kLanes> warp_met_{};
  Clock seen_;                                  // what all threads have seen
  std::unordered_map<int, Acquired> acquired_;  // by thread
};

}  // namespace ptx_on_cpu
