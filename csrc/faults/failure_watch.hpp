// SPDX-License-Identifier: MIT
// A watchdog thread for a communicator's worker. It answers for this rank while other ranks agree
// on a failure, and it warns about stragglers.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <optional>
#include <set>
#include <string>

#include "csrc/faults/fault_report.hpp"
#include "csrc/faults/waits.hpp"
#include "csrc/path/path.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::collective {

/// How long a rank waits for another before it warns.
std::chrono::milliseconds patience(std::chrono::milliseconds timeout);

/// Polls on its own thread. Until a rank fails, it reads at most one key of the store per poll. It
/// backs off exponentially while the store is unreachable.
class FailureWatch {
 public:
  /// All arguments must outlive this object.
  FailureWatch(Transport& transport, const Waits& waits, const Path& path);
  ~FailureWatch() { stop(); }
  FailureWatch(const FailureWatch&) = delete;
  FailureWatch& operator=(const FailureWatch&) = delete;

  /// Joins the thread. Further calls do nothing.
  void stop() noexcept;

  /// Whether other ranks have kept the worker waiting for a quarter of the timeout in total during
  /// this call, and the worker has not been late on its own account since. Thread-safe.
  bool has_waited_long();

  /// Whether this rank admits that its device is behind (Answer::is_behind). Call it only after a
  /// failure: the first call decides, so that the rank's answers and its report agree. Thread-safe.
  bool admits_being_behind();

  /// Returns the verdict if this process was just suspended for too long to answer, and other ranks
  /// have failed and blamed it. The rank then accepts the verdict and stays silent: if it answered,
  /// ranks that read the verdict later would contest it. Thread-safe.
  std::optional<TransportError> verdict_while_stopped();

 private:
  bool was_stopped(Deadline now);
  void loop();
  void poll(Deadline now);
  void warn(const Waits::State& state, Deadline now);
  void respond(const Waits::State& state, Deadline now);

  Transport& transport_;
  const Waits& waits_;
  const Path& path_;
  const std::chrono::milliseconds pause_;

  // Only the watchdog thread uses these.
  bool was_new_ = false;            // whether the worker's state was new at the last poll
  std::optional<Answer> answered_;  // the last answer, as intended
  Answer said_;                     // the last answer, as written to the store
  std::chrono::milliseconds store_backoff_{0};
  Deadline store_retry_ = {};
  std::int64_t call_ = 0;  // the call that `warned_` refers to
  std::set<int> warned_;

  std::mutex mutex_;  // guards what follows
  Deadline polled_ = Clock::now();
  Deadline silent_until_ = {};
  int stops_ = 0;           // suspensions that were too long to answer in time
  int harmless_stops_ = 0;  // `stops_` when it was last seen that no rank had failed
  bool has_answered_ = false;
  Deadline late_until_ = {};    // until then the worker is itself late; earlier waits are no excuse
  Deadline behind_until_ = {};  // a device that has just caught up has still kept others waiting
  std::optional<bool> admits_;
  Condition changed_;
  bool stopping_ = false;
  Thread thread_;  // declared last, so that it starts after all members are initialized
};

}  // namespace byzccl::collective
