// SPDX-License-Identifier: MIT
// The work that a communicator is doing now, and how long it has waited for each rank.

#pragma once

#include <algorithm>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

namespace byzccl::collective {

/// The progress of the ranks through an exchange, as far as one rank can know it.
enum class Stage {
  kRendezvous,      ///< some ranks may not have entered the exchange yet
  kTogether,        ///< every live rank is in the exchange, and none has left it
  kLeaving,         ///< every rank has entered it; those that have all their data may have left
  kBetweenBuckets,  ///< the other ranks' devices may be waiting for this rank's next bucket
};

/// The worker writes this state, and its FailureWatch reads it.
class Waits {
 public:
  explicit Waits(int n) : seconds_(static_cast<std::size_t>(n)) {}

  struct State {
    enum class Doing { kComputes, kPosts, kWaits };
    Doing doing = Doing::kComputes;
    int peer = -1;  ///< the awaited rank; PeerError::kAny if it is unknown
    Deadline since = {};
    Clock::duration last_wait = {};  ///< the length of the wait for one rank that just ended
    Stage stage = Stage::kRendezvous;
    std::int64_t calls = 0;            ///< the number of calls so far
    std::string call = {};             ///< "step 12, all_reduce krum(f=1)"
    Deadline begun = Deadline::min();  ///< when this call began on this rank
    /// When the previous call began. Every rank synchronized with this one in that call before it
    /// could start waiting in the current call.
    Deadline begun_before = Deadline::min();
    /// When the worker last polled work on the device that had used up half of its timeout.
    Deadline saw_stall = Deadline::min();
    /// When the device was last known not to be behind: it was given its first work, finished some,
    /// or had reached a call. Unset while it has no work.
    std::optional<Deadline> device_kept_up = std::nullopt;
  };
  State state() const {
    const std::lock_guard lock(mutex_);
    State state = state_;
    if (device_wait_) {
      state.doing = State::Doing::kWaits;
      state.peer = device_wait_->peer;
      state.since = device_wait_->since;
    }
    return state;
  }

  struct DeviceWait {
    int peer;
    Deadline since;
  };
  /// While the device waits in a planned call, that is the state, whatever the host is launching.
  void set_device_wait(std::optional<DeviceWait> wait) {
    const std::lock_guard lock(mutex_);
    device_wait_ = wait;
    if (state_.device_kept_up) state_.device_kept_up = Clock::now();
  }

  void note_device_keeps_up(bool has_work) {
    const std::lock_guard lock(mutex_);
    state_.device_kept_up = has_work ? std::optional(Clock::now()) : std::nullopt;
  }

  void note_stall() {
    const std::lock_guard lock(mutex_);
    state_.saw_stall = Clock::now();
  }

  /// Starts a new call.
  void begin(std::string call) {
    const std::lock_guard lock(mutex_);
    ++state_.calls;
    state_.call = std::move(call);
    std::fill(seconds_.begin(), seconds_.end(), 0.0);
    state_.begun_before = std::exchange(state_.begun, Clock::now());
  }
  void enter(Stage stage) {
    const std::lock_guard lock(mutex_);
    state_.stage = stage;
  }

  /// The seconds [n] that the worker has spent in completed waits for each rank in this call. If
  /// several ranks are late, the time counts for the one that it happened to wait for.
  std::vector<double> seconds() const {
    const std::lock_guard lock(mutex_);
    return seconds_;
  }
  /// The same, for runs of `length` ranks that begin at first, first + stride, ...
  std::vector<double> seconds(int first, int length, int stride) const {
    const std::lock_guard lock(mutex_);
    std::vector<double> picked;
    for (int rank = first; rank < std::ssize(seconds_); rank += stride) {
      picked.insert(picked.end(), seconds_.begin() + rank, seconds_.begin() + rank + length);
    }
    return picked;
  }

  /// Marks the worker as posting messages, or as waiting for `peer`, for the lifetime of the scope.
  class Scope {
   public:
    explicit Scope(Waits& waits) : Scope(waits, State::Doing::kPosts, -1) {}
    Scope(Waits& waits, int peer) : Scope(waits, State::Doing::kWaits, peer) {}
    ~Scope() { waits_.end(); }
    Scope(const Scope&) = delete;
    Scope& operator=(const Scope&) = delete;

   private:
    Scope(Waits& waits, State::Doing doing, int peer) : waits_(waits) { waits_.set(doing, peer); }
    Waits& waits_;
  };

 private:
  void set(State::Doing doing, int peer) {
    const std::lock_guard lock(mutex_);
    state_.doing = doing;
    state_.peer = peer;
    state_.since = Clock::now();
  }
  void end() {
    const std::lock_guard lock(mutex_);
    const Deadline now = Clock::now();
    state_.last_wait = {};
    if (state_.doing == State::Doing::kWaits && state_.peer >= 0) {
      state_.last_wait = now - state_.since;
      const std::chrono::duration<double> time = state_.last_wait;
      seconds_[static_cast<std::size_t>(state_.peer)] += time.count();
    }
    state_.doing = State::Doing::kComputes;
    state_.since = now;
  }

  mutable std::mutex mutex_;
  State state_;
  std::optional<DeviceWait> device_wait_;
  std::vector<double> seconds_;
};

}  // namespace byzccl::collective
