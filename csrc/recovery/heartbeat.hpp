// SPDX-License-Identifier: MIT
// Heartbeats of the processes of a job that are not in a group. Each such process keeps writing a
// new value to its key in the store.

#pragma once

#include <chrono>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <vector>

#include "byzccl/clock.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/store/key_store.hpp"

namespace byzccl::recovery {

/// A process whose heartbeat has not changed for this long is considered gone.
inline constexpr std::chrono::seconds kHeartbeatTimeout{5};

/// The prefix of the heartbeat keys. The process's rank in the job follows it.
inline constexpr const char* kHeartbeatKeys = "waiting/";
std::string heartbeat_key(int rank);

/// Process names by rank in the job. A restarted process has a different name.
using HeartbeatNames = std::map<int, std::string>;

/// Sends heartbeats for its lifetime, which show the others that this process wants to join.
class Heartbeat {
 public:
  /// `name` must not contain a space.
  Heartbeat(KeyStore& store, int rank, const std::string& name);
  ~Heartbeat();
  Heartbeat(const Heartbeat&) = delete;
  Heartbeat& operator=(const Heartbeat&) = delete;

 private:
  bool stops_within(Clock::duration time);

  std::mutex mutex_;
  Condition stop_;
  bool stops_ = false;
  Thread thread_;
};

/// Tracks which processes are currently sending heartbeats.
class HeartbeatMonitor {
 public:
  HeartbeatMonitor(KeyStore& store, int size);

  HeartbeatNames look();
  /// The time since the latest process began to send heartbeats, or since construction.
  Clock::duration quiet() const { return Clock::now() - last_came_; }

 private:
  KeyStore& store_;
  std::vector<std::optional<std::string>> last_;  ///< [size] the last heartbeat read from each rank
  std::map<int, Deadline> changed_;
  Deadline last_came_ = Clock::now();
};

}  // namespace byzccl::recovery
