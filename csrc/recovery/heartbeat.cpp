// SPDX-License-Identifier: MIT
#include "csrc/recovery/heartbeat.hpp"

#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <mutex>
#include <utility>

#include "byzccl/error.hpp"

namespace byzccl::recovery {
namespace {

constexpr std::chrono::milliseconds kHeartbeatInterval{200};

}  // namespace

std::string heartbeat_key(int rank) { return concat(kHeartbeatKeys, rank); }

Heartbeat::Heartbeat(KeyStore& store, int rank, std::string name)
    : thread_([&store, key = heartbeat_key(rank), name = std::move(name)](std::stop_token stop) {
        std::mutex mutex;
        std::unique_lock lock(mutex);
        std::condition_variable_any stopped;
        const auto put = [&](const std::string& beat) {
          try {
            store.put(key, beat);
          } catch (const Error&) {  // the store may be down only temporarily
          }
        };
        for (std::int64_t count = 0; !stop.stop_requested(); ++count) {
          put(concat(name, " ", count));
          stopped.wait_for(lock, stop, kHeartbeatInterval, [] { return false; });
        }
        put("");  // cleared, not removed, because others read the key
      }) {}

HeartbeatMonitor::HeartbeatMonitor(KeyStore& store, int size)
    : store_(store), last_(static_cast<std::size_t>(size)) {}

HeartbeatNames HeartbeatMonitor::look() {
  const Deadline now = Clock::now();
  HeartbeatNames names;
  for (int rank = 0; rank < std::ssize(last_); ++rank) {
    const std::string beat = store_.get(heartbeat_key(rank)).value_or("");
    const auto last = std::exchange(last_[static_cast<std::size_t>(rank)], beat);
    if (!beat.empty() && last && beat != *last) {
      if (changed_.insert_or_assign(rank, now).second) last_came_ = now;
    }
    const auto changed = changed_.find(rank);
    if (changed == changed_.end()) continue;
    if (beat.empty() || now - changed->second >= kHeartbeatTimeout) {
      changed_.erase(changed);
    } else {
      names[rank] = beat.substr(0, beat.find(' '));
    }
  }
  return names;
}

}  // namespace byzccl::recovery
