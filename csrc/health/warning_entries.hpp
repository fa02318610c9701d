// SPDX-License-Identifier: MIT
// Decides which of the warnings that only some ranks see get an entry in the run log.

#pragma once

#include <byzccl/warning.hpp>
#include <chrono>
#include <cstdint>
#include <deque>
#include <map>
#include <mutex>
#include <optional>
#include <set>
#include <string>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// A warning that recurs gets an entry the 10th, 100th, ... time, and after this pause.
inline constexpr std::chrono::seconds kRepeatPause{60};

/// Returns the fields of a warning's entry, each with a limited size.
Json warning_fields(const Warning& warning, int reported_by, std::int64_t count);
/// Returns the mailbox's topic for these fields, which all ranks with the same warning share.
std::string topic_of(const Json& fields);

/// The class is thread-safe, and never waits.
class WarningEntries {
 public:
  /// Counts the code if it is that of an alarm.
  void note(const std::string& code);
  /// The number of different alarms that this rank knows of.
  std::size_t alarms() const;
  /// Keeps the warning for take(), unless it only repeats a recent one.
  void add(const Warning& warning, int job_rank);
  bool has_waiting() const;
  /// Returns the fields of the waiting warnings. With `writes`, this rank will write them itself.
  std::deque<Json> take(bool writes);
  /// Returns the fields to write for those that another rank has sent, which may be hostile. There
  /// are none if they are malformed, or if this rank has just written the same.
  std::optional<Json> receive(const Json& sent);
  void end_run();

 private:
  struct Occurrences {
    std::int64_t count = 0;
    std::chrono::steady_clock::time_point written_at = std::chrono::steady_clock::now();
  };

  mutable std::mutex mutex_;
  std::set<std::string> alarms_;
  std::deque<Json> waiting_;
  std::map<std::string, Occurrences> seen_;     // by kind
  std::map<std::string, Occurrences> written_;  // those that this rank has written itself
};

}  // namespace byzccl::health
