// SPDX-License-Identifier: MIT
// A barrier on the host for those ranks of a group that are threads of this process.
//
// With peer access between the devices of one process, a call such as cudaMalloc() may wait for the
// kernels of all of them. If a faster rank has already launched a kernel that waits for the caller,
// neither ends. No rank may therefore launch one until all of its process have made such calls.

#pragma once

#include <algorithm>
#include <array>
#include <chrono>
#include <condition_variable>
#include <cstdint>
#include <map>
#include <mutex>
#include <random>
#include <span>

namespace byzccl::cuda {

/// One rank's side of the barrier. A rank whose object is gone is no longer waited for.
class ThreadBarrier {
 public:
  /// It is random, so that a name from another process is not found in this one.
  using Name = std::array<std::uint32_t, 4>;

  ThreadBarrier() {
    std::random_device random;
    for (std::uint32_t& word : name_) word = random();
    const std::lock_guard lock(arrivals().mutex);
    arrivals().counts[name_] = 0;
  }
  ~ThreadBarrier() {
    const std::lock_guard lock(arrivals().mutex);
    arrivals().counts.erase(name_);
    arrivals().changed.notify_all();
  }
  ThreadBarrier(const ThreadBarrier&) = delete;
  ThreadBarrier& operator=(const ThreadBarrier&) = delete;

  const Name& name() const { return name_; }

  /// Waits until those of `ranks` that are in this process have called it equally often. It returns
  /// after `limit` in any case, and leaves it to the caller's next message to find a missing rank.
  void pass(std::span<const Name> ranks, std::chrono::milliseconds limit) {
    constexpr std::chrono::milliseconds kLongest = std::chrono::hours(24);  // avoids an overflow
    Arrivals& all = arrivals();
    std::unique_lock lock(all.mutex);
    const int count = ++all.counts.at(name_);
    all.changed.notify_all();
    const auto has_come = [&](const Name& rank) {
      const auto found = all.counts.find(rank);
      return found == all.counts.end() || found->second >= count;
    };
    all.changed.wait_for(lock, std::min(limit, kLongest),
                         [&] { return std::ranges::all_of(ranks, has_come); });
  }

 private:
  struct Arrivals {
    std::mutex mutex;
    std::condition_variable changed;
    std::map<Name, int> counts;
  };

  static Arrivals& arrivals() {
    static auto& the_arrivals = *new Arrivals;  // never destroyed: threads may outlive main
    return the_arrivals;
  }

  Name name_{};
};

}  // namespace byzccl::cuda
