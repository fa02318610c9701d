// SPDX-License-Identifier: MIT
// The outcome of an exchange, which the executor sets once and the caller reads.

#pragma once

#include <byzccl/report.hpp>
#include <exception>
#include <memory>
#include <mutex>
#include <utility>

#include "csrc/collective/pending_report.hpp"
#include "csrc/communicator/in_flight.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {

struct Result {
  std::shared_ptr<Device> device;
  /// Work that the device is still doing, or null. It is also set after a failure if the device may
  /// still access x.
  std::shared_ptr<const InFlight> in_flight;
  collective::PendingReport pending_report;
  Report report;              ///< without what pending_report adds
  std::uint64_t capture = 0;  ///< as Task::capture
};

class PromisedResult {
 public:
  void succeed(Result result) {
    const std::lock_guard lock(mutex_);
    result_ = std::move(result);
    known_ = true;
    changed_.notify_all();
  }
  void fail(std::exception_ptr error) {
    const std::lock_guard lock(mutex_);
    error_ = std::move(error);
    known_ = true;
    changed_.notify_all();
  }

  /// Waits for the outcome. @throws what the exchange failed with
  const Result& get() const {
    std::unique_lock lock(mutex_);
    changed_.wait(lock, [&] { return known_; });
    if (error_) std::rethrow_exception(error_);
    return result_;
  }
  /// Waits for at most `time`, and returns whether the outcome is known.
  bool wait_for(Clock::duration time) const {
    std::unique_lock lock(mutex_);
    return changed_.wait_for(lock, time, [&] { return known_; });
  }

 private:
  mutable std::mutex mutex_;
  mutable Condition changed_;
  bool known_ = false;
  std::exception_ptr error_;
  Result result_;
};

}  // namespace byzccl
