// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/thread_barrier.hpp"

#include <algorithm>
#include <condition_variable>
#include <map>
#include <mutex>
#include <random>

namespace byzccl::cuda {
namespace {

struct Arrivals {
  std::mutex mutex;
  std::condition_variable changed;
  std::map<ThreadBarrier::Name, int> counts;
};

Arrivals& arrivals() {
  static auto& the_arrivals = *new Arrivals;  // never destroyed: threads may outlive main
  return the_arrivals;
}

}  // namespace

ThreadBarrier::ThreadBarrier() {
  std::random_device random;
  for (std::uint32_t& word : name_) word = random();
  const std::lock_guard lock(arrivals().mutex);
  arrivals().counts[name_] = 0;
}

ThreadBarrier::~ThreadBarrier() {
  const std::lock_guard lock(arrivals().mutex);
  arrivals().counts.erase(name_);
  arrivals().changed.notify_all();
}

void ThreadBarrier::pass(std::span<const Name> ranks, std::chrono::milliseconds limit) {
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

}  // namespace byzccl::cuda
