// SPDX-License-Identifier: MIT
#include "ptx_on_cpu/races.hpp"

#include <algorithm>
#include <mutex>

namespace ptx_on_cpu {
namespace {

constexpr std::size_t kGranule = 4;

// The bits of a Touch: 1 write flag, 26 block, 23 time, 10 thread, 4 byte mask.
constexpr Touch kWrites = Touch{1} << 63;
constexpr std::uint32_t kLastTime = (1u << 23) - 1;
Touch touch_of(std::uint32_t block, std::uint32_t time, int thread, unsigned bytes) {
  return Touch{block} << 37 | Touch{std::min(time, kLastTime)} << 14 |
         static_cast<Touch>(thread) << 4 | bytes;
}
std::uint32_t block_of(Touch touch) { return static_cast<std::uint32_t>((touch & ~kWrites) >> 37); }
std::uint32_t time_of(Touch touch) { return static_cast<std::uint32_t>(touch >> 14) & kLastTime; }
int thread_of(Touch touch) { return static_cast<int>(touch >> 4) & (kMostThreads - 1); }

// Keys of a Clock.
std::uint64_t thread_key(std::uint32_t block, int thread) {
  return static_cast<std::uint64_t>(1 + thread) << 32 | block;
}
std::uint64_t warp_key(std::uint32_t block, int thread) {
  return thread_key(block, kMostThreads + thread / kLanes);
}
std::uint32_t block_in(std::uint64_t key) { return static_cast<std::uint32_t>(key); }

bool knows(const Clock& clock, Touch touch) {
  if (clock.empty()) return false;
  const auto by = [&](std::uint64_t key) {
    const auto known = clock.find(key);
    return known != clock.end() && time_of(touch) <= known->second;
  };
  const std::uint32_t block = block_of(touch);
  return by(block) || by(thread_key(block, thread_of(touch))) ||
         by(warp_key(block, thread_of(touch)));
}

struct Flags {
  std::mutex mutex;
  std::unordered_map<const void*, std::shared_ptr<const Clock>> released;
};
Flags& flags() {
  static Flags all;
  return all;
}

void join(Clock& clock, const Clock& other) {
  for (const auto& [key, time] : other) {
    std::uint32_t& known = clock[key];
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
  std::uint32_t known_to_all = first_;  // all grids know that earlier blocks have ended
  for (const Range& grid : beside_) {
    own.oldest = std::min(own.oldest, grid.first);
    known_to_all = std::min(known_to_all, grid.oldest);
  }
  now.grids.push_back(own);
  std::erase_if(now.left, [&](const auto& known) { return block_in(known.first) < known_to_all; });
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
  // This is needed even if the grid runs alone, because another may start before it has ended.
  seen[block] = time;
  join(running().left, seen);
}

bool GridNumbers::is_over(std::uint32_t block, std::uint32_t time) const {
  if (block >= first_) return false;
  const auto has_block = [&](const Range& grid) { return grid.first <= block && block < grid.end; };
  if (std::none_of(beside_.begin(), beside_.end(), has_block)) return true;
  const auto known = left_.find(block);
  return known != left_.end() && time <= known->second;
}

BlockHistory::~BlockHistory() {
  meet();
  GridNumbers::leave(block_, time_, std::move(seen_));
}

void BlockHistory::meet() {
  met_ = ++time_;
  for (const auto& [thread, acquired] : acquired_) join(seen_, acquired.seen);
  acquired_.clear();
}

void BlockHistory::meet_in_warp(int warp) {
  warp_met_[static_cast<std::size_t>(warp)] = ++time_;
  Clock all;
  for (const auto& [thread, acquired] : acquired_) {
    if (thread / kLanes == warp) join(all, acquired.seen);
  }
  if (all.empty()) return;
  for (int lane = 0; lane < kLanes; ++lane) acquired_[warp * kLanes + lane].seen = all;
}

bool BlockHistory::is_ordered(Touch touch, int thread) const {
  const std::uint32_t time = time_of(touch);
  if (block_of(touch) == block_) {
    if (thread_of(touch) == thread || time < met_) return true;
    const int warp = thread / kLanes;
    if (thread_of(touch) / kLanes == warp && time < warp_met_[static_cast<std::size_t>(warp)]) {
      return true;
    }
  } else if (grid_.is_over(block_of(touch), time) || knows(seen_, touch)) {
    return true;
  }
  if (acquired_.empty()) return false;
  const auto own = acquired_.find(thread);
  return own != acquired_.end() && knows(own->second.seen, touch);
}

const char* BlockHistory::note(Touches* touches, std::size_t offset, std::size_t bytes, int thread,
                               bool writes) {
  const std::size_t end = offset + bytes;
  while (offset < end) {
    const std::size_t granule = offset / kGranule;
    const std::size_t next = std::min(end, (granule + 1) * kGranule);
    const unsigned touched = ((1u << (next - offset)) - 1)
                             << (offset % kGranule);  // a bit for each byte
    const auto disturbs = [&](Touch touch) {
      return (touch & touched) != 0 && !is_ordered(touch, thread);
    };
    Touches& there = touches[granule];
    const Touch write = there.write.load(std::memory_order_relaxed);
    const Touch read = there.read.load(std::memory_order_relaxed);
    for (const Touch touch : {write, read, there.other.load(std::memory_order_relaxed)}) {
      const bool wrote = (touch & kWrites) != 0;
      if ((writes || wrote) && disturbs(touch)) {
        return wrote ? "races with a write of another thread"
                     : "races with a read of another thread";
      }
    }
    const Touch own = touch_of(block_, time_, thread, touched);
    if (writes) {
      const bool others_stay = (write & ~Touch{touched} & ((1u << kGranule) - 1)) != 0;
      if (others_stay) there.other.store(write, std::memory_order_relaxed);
      there.write.store(own | kWrites, std::memory_order_relaxed);
    } else {
      if (disturbs(read)) there.other.store(read, std::memory_order_relaxed);
      there.read.store(own, std::memory_order_relaxed);
    }
    offset = next;
  }
  return nullptr;
}

void BlockHistory::release(const void* flag, int thread) {
  auto all = std::make_shared<Clock>(seen_);
  if (const auto own = acquired_.find(thread); own != acquired_.end()) join(*all, own->second.seen);
  (*all)[block_] = met_ - 1;
  const std::uint32_t warp_met = warp_met_[static_cast<std::size_t>(thread / kLanes)];
  if (warp_met > met_) (*all)[warp_key(block_, thread)] = warp_met - 1;
  (*all)[thread_key(block_, thread)] = time_++;
  const std::lock_guard lock(flags().mutex);
  std::shared_ptr<const Clock>& released = flags().released[flag];
  if (released) join(*all, *released);
  std::erase_if(*all, [oldest = GridNumbers::oldest()](const auto& known) {
    return block_in(known.first) < oldest;  // all grids know that this block has ended
  });
  released = std::move(all);
}

void BlockHistory::acquire(const void* flag, int thread) {
  std::shared_ptr<const Clock> released;
  {
    const std::lock_guard lock(flags().mutex);
    const auto found = flags().released.find(flag);
    if (found == flags().released.end()) return;
    released = found->second;
  }
  Acquired& own = acquired_[thread];
  if (own.last == released) return;
  join(own.seen, *released);
  own.last = std::move(released);
}

}  // namespace ptx_on_cpu
