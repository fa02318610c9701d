// SPDX-License-Identifier: MIT
#include "csrc/recovery/heartbeat.hpp"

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

Heartbeat::Heartbeat(KeyStore& store, int rank, const std::string& name)
    : thread_([this, &store, key = heartbeat_key(rank), name] {
        const auto put = [&](const std::string& beat) {
          try {
            store.put(key, beat);
          } catch (const Error&) {  // the store may be down only temporarily
          }
        };
        std::int64_t count = 0;
        do {
          put(concat(name, " ", count++));
        } while (!stops_within(kHeartbeatInterval));
        put("");  // cleared, not removed, because others read the key
      }) {}

Heartbeat::~Heartbeat() {
  {
    const std::lock_guard lock(mutex_);
    stops_ = true;
  }
  stop_.notify_all();
  thread_.join();
}

bool Heartbeat::stops_within(Clock::duration time) {
  std::unique_lock lock(mutex_);
  return stop_.wait_for(lock, time, [this] { return stops_; });
}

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
