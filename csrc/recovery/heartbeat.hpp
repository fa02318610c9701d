// SPDX-License-Identifier: MIT
// Processes of a job that are in no group call: each writes another word to its key again and
// again.

#pragma once

#include <chrono>
#include <map>
#include <optional>
#include <string>
#include <thread>
#include <vector>

#include "byzccl/clock.hpp"
#include "csrc/recovery/key_store.hpp"

namespace byzccl::recovery {

/// A word that has not changed for longer is that of a process which has gone.
inline constexpr std::chrono::seconds kHeartbeatTimeout{5};

/// Where a process of the job calls: kHeartbeatKeys and its number.
inline constexpr const char* kHeartbeatKeys = "waiting/";
std::string heartbeat_key(int rank);

/// By rank of the job. A process that is started anew has another name.
using HeartbeatNames = std::map<int, std::string>;

/// While it lives, the others see that this process wants to join.
class Heartbeat {
 public:
  /// `name` has no space.
  Heartbeat(KeyStore& store, int rank, std::string name);

 private:
  std::jthread thread_;
};

/// The processes that call now.
class HeartbeatMonitor {
 public:
  HeartbeatMonitor(KeyStore& store, int size);

  HeartbeatNames look();
  /// Since the last one began to call, or since this was made.
  Clock::duration quiet() const { return Clock::now() - last_came_; }

 private:
  KeyStore& store_;
  std::vector<std::optional<std::string>> last_;  ///< [size] words
  std::map<int, Deadline> changed_;
  Deadline last_came_ = Clock::now();
};

}  // namespace byzccl::recovery
