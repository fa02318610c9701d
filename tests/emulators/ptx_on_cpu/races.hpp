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

/// How an access to memory is ordered with others. All but plain ones are atomic.
enum class Order : std::uint8_t { kPlain, kRelaxed, kAcquire, kRelease, kBoth };

inline constexpr int kLanes = 32;
inline constexpr int kMostThreads = 1024;  ///< of a block

/// The last access to four bytes: 0 for none, or the number of a block, its time, a thread and a
/// bit for each byte.
using Touch = std::uint64_t;
struct Touches {
  std::atomic<Touch> write{0};
  std::atomic<Touch> read{0};
  /// One that still counts: a write of other bytes, or a read in no order with a later one.
  std::atomic<Touch> other{0};
};

/// By the number of a block, the time until which its accesses are over. The upper half of a key
/// may narrow that to one warp or one thread.
using Clock = std::unordered_map<std::uint64_t, std::uint32_t>;

/// Numbers for the blocks of one grid, while it runs.
class GridNumbers {
 public:
  explicit GridNumbers(unsigned blocks);
  ~GridNumbers();
  GridNumbers(const GridNumbers&) = delete;
  GridNumbers& operator=(const GridNumbers&) = delete;

  std::uint32_t first() const { return first_; }
  /// All blocks before this one had ended before any of the grids began that run now.
  static std::uint32_t oldest();
  /// Whether what a block had done by `time` was over when this grid began: the block had ended, or
  /// a grid that had ended knew of it.
  bool is_over(std::uint32_t block, std::uint32_t time) const;
  /// The work that was over when this grid began, of grids that others may still know nothing of.
  const Clock& left() const { return left_; }
  /// A block ends at `time`, and leaves what it has seen to grids that begin later.
  static void leave(std::uint32_t block, std::uint32_t time, Clock seen);

 private:
  struct Range {
    std::uint32_t first;
    std::uint32_t end;
    std::uint32_t oldest;  // that ran when this one began
  };
  struct Running {
    std::mutex mutex;
    std::uint32_t next = 1;
    std::vector<Range> grids;
    Clock left;  // by blocks that have ended
  };
  static Running& running();

  std::uint32_t first_;
  std::vector<Range> beside_;  // the grids that ran when this one began
  Clock left_;                 // as Running::left then
};

/// Tracks which accesses each thread of a block has seen. Only a barrier passes a thread's accesses
/// and acquires on to the rest of its block. That holds within a warp, too.
/// It errs on the side of order: of four bytes only three accesses are remembered,
/// a barrier of some lanes counts for their whole warp, and atomic accesses race with nothing.
class BlockHistory {
 public:
  BlockHistory(const GridNumbers& grid, unsigned index)
      : grid_(grid), block_(grid.first() + index), seen_(grid.left()) {}
  ~BlockHistory();
  BlockHistory(const BlockHistory&) = delete;
  BlockHistory& operator=(const BlockHistory&) = delete;

  /// All threads have met.
  void meet();
  void meet_in_warp(int warp);
  /// Notes a plain access to memory that `touches` belong to, from `offset` on. Returns what is
  /// wrong with it; null: nothing.
  const char* note(Touches* touches, std::size_t offset, std::size_t bytes, int thread,
                   bool writes);
  /// Before a store to `flag` that others may acquire.
  void release(const void* flag, int thread);
  /// After a load from it.
  void acquire(const void* flag, int thread);

 private:
  /// The clocks that a thread has acquired since the block's last barrier.
  struct Acquired {
    Clock seen;
    std::shared_ptr<const Clock> last;  // a wait acquires the same again and again
  };

  bool is_ordered(Touch touch, int thread) const;

  const GridNumbers& grid_;
  const std::uint32_t block_;
  std::uint32_t time_ = 1;
  std::uint32_t met_ = 1;  // the time that began with the last barrier
  std::array<std::uint32_t, kMostThreads / kLanes> warp_met_{};
  Clock seen_;                                  // by all threads
  std::unordered_map<int, Acquired> acquired_;  // by thread
};

}  // namespace ptx_on_cpu
