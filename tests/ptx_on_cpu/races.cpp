// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/races.hpp"

#include <algorithm>
#include <mutex>

namespace ptx_on_cpu {
namespace {

constexpr std::size_t kGranule = 4;

// A Touch: the block in the upper half, then 23 bits of time, 5 of the warp, 4 of the bytes.
constexpr std::uint32_t kLastTime = (1u << 23) - 1;
Touch touch_of(std::uint32_t block, std::uint32_t time, int warp, unsigned bytes) {
  const std::uint32_t low =
      std::min(time, kLastTime) << 9 | static_cast<std::uint32_t>(warp) << 4 | bytes;
  return Touch{block} << 32 | low;
}
std::uint32_t block_of(Touch touch) { return static_cast<std::uint32_t>(touch >> 32); }
std::uint32_t time_of(Touch touch) { return static_cast<std::uint32_t>(touch) >> 9; }
int warp_of(Touch touch) { return static_cast<int>(touch >> 4 & 31); }

struct Flags {
  std::mutex mutex;
  std::unordered_map<const void*, std::shared_ptr<const Clock>> released;
};
Flags& flags() {
  static Flags all;
  return all;
}

void join(Clock& clock, const Clock& other) {
  for (const auto& [block, time] : other) {
    std::uint32_t& known = clock[block];
    known = std::max(known, time);
  }
}

}  // namespace

GridNumbers::Running& GridNumbers::running() {
  static Running all;
  return all;
}

GridNumbers::GridNumbers(unsigned blocks) {
  Running& now = running();
  const std::lock_guard lock(now.mutex);
  beside_ = now.grids;
  first_ = now.next;
  now.next += blocks;
  Range own{first_, now.next, first_};
  std::uint32_t known_to_all = first_;  // that blocks before this one are over
  for (const Range& grid : beside_) {
    own.oldest = std::min(own.oldest, grid.first);
    known_to_all = std::min(known_to_all, grid.oldest);
  }
  now.grids.push_back(own);
  std::erase_if(now.left, [&](const auto& known) { return known.first < known_to_all; });
  left_ = now.left;
}

GridNumbers::~GridNumbers() {
  const std::lock_guard lock(running().mutex);
  std::erase_if(running().grids, [&](const Range& grid) { return grid.first == first_; });
}

std::uint32_t GridNumbers::oldest() {
  const std::lock_guard lock(running().mutex);
  std::uint32_t oldest = running().next;
  for (const Range& grid : running().grids) oldest = std::min(oldest, grid.oldest);
  return oldest;
}

void GridNumbers::leave(std::uint32_t block, std::uint32_t time, Clock seen) {
  const std::lock_guard lock(running().mutex);
  // Also if the grid runs alone: another may yet begin before the rest of it has ended.
  seen[block] = time;
  join(running().left, seen);
}

bool GridNumbers::is_over(std::uint32_t block, std::uint32_t time) const {
  if (block >= first_) return false;
  const auto known = left_.find(block);
  if (known != left_.end() && time <= known->second) return true;
  return std::none_of(beside_.begin(), beside_.end(),
                      [&](const Range& grid) { return grid.first <= block && block < grid.end; });
}

bool BlockHistory::is_ordered(Touch touch, int warp) const {
  const std::uint32_t block = block_of(touch);
  if (block == block_) return warp_of(touch) == warp || time_of(touch) < std::min(time_, kLastTime);
  if (grid_.is_over(block, time_of(touch))) return true;
  const auto known = seen_.find(block);
  return known != seen_.end() && time_of(touch) <= known->second;
}

const char* BlockHistory::note(Touches* touches, std::size_t offset, std::size_t bytes, int warp,
                               bool writes) {
  const std::size_t end = offset + bytes;
  while (offset < end) {
    const std::size_t granule = offset / kGranule;
    const std::size_t next = std::min(end, (granule + 1) * kGranule);
    const unsigned touched = ((1u << (next - offset)) - 1)
                             << (offset % kGranule);  // a bit for each byte
    const auto disturbs = [&](Touch touch) {
      return (touch & touched) != 0 && !is_ordered(touch, warp);
    };
    Touches& there = touches[granule];
    if (disturbs(there.write.load(std::memory_order_relaxed))) {
      return "races with a write of another warp or block";
    }
    if (writes && disturbs(there.read.load(std::memory_order_relaxed))) {
      return "races with a read of another warp or block";
    }
    (writes ? there.write : there.read)
        .store(touch_of(block_, time_, warp, touched), std::memory_order_relaxed);
    offset = next;
  }
  return nullptr;
}

void BlockHistory::release(const void* flag) {
  auto all = std::make_shared<Clock>(seen_);
  (*all)[block_] = time_++;
  const std::lock_guard lock(flags().mutex);
  std::shared_ptr<const Clock>& released = flags().released[flag];
  if (released) join(*all, *released);
  std::erase_if(*all, [oldest = GridNumbers::oldest()](const auto& known) {
    return known.first < oldest;  // everybody knows that it is over
  });
  released = std::move(all);
}

void BlockHistory::acquire(const void* flag) {
  std::shared_ptr<const Clock> released;
  {
    const std::lock_guard lock(flags().mutex);
    const auto found = flags().released.find(flag);
    if (found == flags().released.end()) return;
    released = found->second;
  }
  std::shared_ptr<const Clock>& last = acquired_[flag];
  if (last == released) return;
  join(seen_, *released);
  last = std::move(released);
}

}  // namespace ptx_on_cpu
