// SPDX-License-Identifier: MIT
// Tracks exchanges that are fully enqueued, but that the device has not finished.

#pragma once

#include <atomic>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <deque>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/faults/failure_poller.hpp"
#include "csrc/faults/waits.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {

/// One such exchange. It is shared by the executor, which monitors it, and the caller.
class InFlight {
 public:
  /// @param end    the event after all of its work; null if it already failed, and fail() follows
  /// @param ready  the event after the caller's work that it depends on; null if that is done
  /// @param aborted  set before the transport is aborted; null if that cannot happen any more
  /// @param captured  whether the work is part of a CUDA graph. It then counts as finished until
  ///     an abort, because the caller synchronizes with the replays
  InFlight(std::shared_ptr<const DeviceEvent> end, std::shared_ptr<const DeviceEvent> ready,
           std::string context, std::shared_ptr<const std::atomic<bool>> aborted = nullptr,
           bool captured = false)
      : end_(std::move(end)),
        ready_(std::move(ready)),
        context_(std::move(context)),
        aborted_(std::move(aborted)),
        captured_(captured) {}

  const DeviceEvent& end() const { return *end_; }
  /// Whether the device has finished the work. Once true, it stays true. An abort also completes
  /// end(), so it does not become true after one, and the caller waits for the executor's error.
  /// @throws CudaError if the device cannot be queried
  bool reached() const {
    if (captured_) return !*aborted_;
    if (!reached_ && end_ != nullptr && end_->reached() && !(aborted_ && *aborted_))
      reached_ = true;
    return reached_;
  }
  /// Whether reached() has returned true. It does not query the device.
  bool was_reached() const { return reached_; }
  bool is_ready() const { return ready_ == nullptr || ready_->reached(); }
  /// For example "step 12, all_reduce krum(f=1)".
  const std::string& context() const { return context_; }

  /// Marks the work as about to fail: from now on error() blocks until fail() is called.
  void mark_failing() noexcept {
    const std::lock_guard lock(mutex_);
    failing_ = true;
  }
  /// Call it only after trying to stop the device: a caller that sees the error frees the buffers
  /// unless they are in_use().
  /// @param held  the transport, if it could not make the device release the buffers; else null
  void fail(std::exception_ptr error, std::shared_ptr<const Transport> held) noexcept {
    const std::lock_guard lock(mutex_);
    error_ = std::move(error);
    held_ = std::move(held);
    failed_.notify_all();
  }
  /// The error that the work failed with, or null. Note that an abort also completes end().
  std::exception_ptr error() const {
    std::unique_lock lock(mutex_);
    failed_.wait(lock, [&] { return !failing_ || error_; });
    return error_;
  }
  bool failed() const noexcept {
    const std::lock_guard lock(mutex_);
    return error_ != nullptr;
  }
  /// Whether the device may still access the buffers.
  bool in_use() const noexcept {
    const std::lock_guard lock(mutex_);
    return error_ ? held_ && !held_->let_go() : !is_reached();
  }
  /// Like reached(), but returns false if the device cannot be queried.
  bool is_reached() const noexcept {
    try {
      return reached();
    } catch (const std::exception&) {
      return false;
    }
  }

 private:
  const std::shared_ptr<const DeviceEvent> end_;
  const std::shared_ptr<const DeviceEvent> ready_;
  const std::string context_;
  const std::shared_ptr<const std::atomic<bool>> aborted_;
  const bool captured_;
  mutable std::atomic<bool> reached_{false};
  mutable std::mutex mutex_;
  mutable Condition failed_;
  bool failing_ = false;
  std::exception_ptr error_;
  std::shared_ptr<const Transport> held_;
};

/// A queue of InFlight objects in order of completion. Only mark_aborted() and polls() are
/// thread-safe.
class InFlights {
 public:
  InFlights(std::chrono::milliseconds timeout, collective::Waits& waits)
      : timeout_(timeout), poller_(timeout), waits_(waits) {}

  /// Appends an entry. The arguments are those of InFlight.
  std::shared_ptr<InFlight> add(std::shared_ptr<const DeviceEvent> end,
                                std::shared_ptr<const DeviceEvent> ready, std::string context) {
    if (empty()) waits_.note_device_keeps_up(true);
    return in_order_.emplace_back(
        std::make_shared<InFlight>(std::move(end), std::move(ready), std::move(context), aborted_));
  }
  /// Returns an entry that is never watched, but fails with the communicator while it is held.
  std::shared_ptr<InFlight> add_captured(std::shared_ptr<const DeviceEvent> end);
  /// Call it before another thread than the executor aborts the transport.
  void mark_aborted() noexcept { *aborted_ = true; }
  bool empty() const { return in_order_.empty(); }
  /// The oldest entry. The queue must not be empty.
  const InFlight& front() const { return *in_order_.front(); }

  /// Removes the entries that have completed. An entry's timeout starts once all earlier entries
  /// have completed and the caller's vectors are ready.
  /// @throws PeerError  if the oldest remaining entry timed out, the transport failed, or a rank
  ///     reported a failure in the store
  void watch(Transport& transport);
  /// The number of calls of watch() so far.
  std::uint64_t polls() const { return polls_; }
  /// Only removes the entries that have completed. @throws as InFlight::reached()
  void drop_finished();
  /// Removes and returns the entries that are known to have completed. It makes no call of CUDA,
  /// but the destruction of an entry does.
  std::vector<std::shared_ptr<InFlight>> take_reached();
  /// Polls until all entries have completed. @throws as watch()
  void watch_all(Transport& transport);
  void mark_all_failing() noexcept;
  void fail_all(const std::exception_ptr& error,
                const std::shared_ptr<const Transport>& held) noexcept;

 private:
  std::vector<std::shared_ptr<InFlight>> all() const;

  std::vector<std::weak_ptr<InFlight>> captured_;
  const std::shared_ptr<std::atomic<bool>> aborted_ = std::make_shared<std::atomic<bool>>(false);
  std::deque<std::shared_ptr<InFlight>> in_order_;
  const std::chrono::milliseconds timeout_;
  std::optional<Deadline> deadline_;  // for the oldest entry, once its timeout has started
  collective::FailurePoller poller_;
  collective::Waits& waits_;
  bool has_seen_failure_ = false;
  std::atomic<std::uint64_t> polls_{0};
};

}  // namespace byzccl
