// SPDX-License-Identifier: MIT
// The Worker's mode for planned calls on a device: the calling thread runs each task, and the
// Worker's own thread watches the device. Whichever of them has set `busy_` owns the state.

#include <optional>
#include <utility>

#include "csrc/communicator/plan_watch.hpp"
#include "csrc/communicator/worker.hpp"

namespace byzccl {
namespace {

/// The interval between two polls while a call waits for the device.
constexpr std::chrono::microseconds kDrainPause{50};
/// After a failure, a calling thread that has not returned within this time is blocked in CUDA.
constexpr std::chrono::milliseconds kLongestLaunch{100};

}  // namespace

/// Like run(), on the calling thread.
void Worker::run_here(const Task& task) noexcept {
  Request& request = *task.request;
  if (request.error && !failure_.has_ended()) return;
  std::shared_ptr<void> scope;
  try {
    scope = planned_->use_this_thread(task.capture);
    throw_if_interrupted();
    if (const std::exception_ptr error = failure_.error()) std::rethrow_exception(error);
    if (task.capture != 0) {
      const std::string reason = why_not_capturable(task);
      if (!reason.empty()) return fail(request, std::make_exception_ptr(InvalidArgument(reason)));
    }
    in_flights_.drop_finished();
    carry_out(task);
    if (std::exchange(has_open_check_, false)) planned_->end_bucket();
    throw_if_interrupted();                   // An abort may have released this thread.
    if (task.last()) request.free_scratch();  // It returns before the cache is trimmed.
  } catch (const std::exception&) {
    if (!failure_.has_ended()) fail_communicator(std::current_exception(), request.context());
    request.result = {};
    if (task.capture == 0) fill_with_nan(task);
    abandon(request);
  }
}

/// Returns "" if the task can be captured. Nothing has been enqueued or sent in either case.
std::string Worker::why_not_capturable(const Task& task) {
  const Request& request = *task.request;
  const Declaration mine = declare_own(task, task.message, task.bucket.previous != nullptr ? 1 : 0);
  if (mine.refusal) return mine.header.reason;
  if (find_plan(request, mine.header) != nullptr) return "";
  return "a CUDA graph cannot capture a call without a plan: make the same call once before the "
         "capture";
}

/// Leaves no stale or partial result in an exchange that could not be enqueued completely.
void Worker::fill_with_nan(const Task& task) noexcept {
  try {
    Request& request = *task.request;
    if (task.ready) {
      device_->wait_event(*task.ready);
      request.outputs.push_back(output_of(task));
    }
    device_->fill_nan_if_aborted(std::exchange(request.outputs, {}), nullptr);
    transport_->abort();             // It waits for the device.
  } catch (const std::exception&) {  // The device itself has failed.
  }
}

/// Waits until all tracked work is done. The watch enforces the timeout.
void Worker::drain_here() {
  for (in_flights_.drop_finished(); !in_flights_.empty(); in_flights_.drop_finished()) {
    throw_if_interrupted();
    pause_for(kDrainPause);
  }
}

/// It polls even while no call is known to be in flight, because a graph may be replayed.
void Worker::watch_planned_calls() {
  device_->use_device();
  PlanWatch watch(*planned_, *transport_, messenger_.waits(), options_);
  std::unique_lock lock(mutex_);
  std::optional<Deadline> end;
  while (busy_ || !failure_.has_ended()) {
    changed_.wait_for(lock, kWatchPause, [&] { return stopping_ && !end; });
    if (stopping_ && !end) end = Clock::now() + kPatience;
    try {
      lock.unlock();
      watch.look();
      if (end && Clock::now() >= *end) throw TransportError("the communicator was destroyed");
      lock.lock();
      if (busy_) continue;
      in_flights_.drop_finished();
      if (end && in_flights_.empty() && watch.is_idle()) break;
    } catch (const std::exception&) {
      if (!lock) lock.lock();
      interrupt(lock, std::current_exception());
    }
  }
  if (!stopping_) {
    lock.unlock();
    warn_of_failure();
    lock.lock();
  }
  changed_.wait(lock, [&] { return stopping_; });
  idle_.wait(lock, [&] { return !busy_; });
  finished_ = true;
}

/// Fails the communicator while the calling thread may be running a call. A launch blocks once the
/// queue of a stalled device is full, and then only an abort releases that thread.
void Worker::interrupt(std::unique_lock<std::mutex>& lock, const std::exception_ptr& error) {
  interruption_ = error;
  const auto is_idle = [&] { return !busy_; };
  if (!idle_.wait_for(lock, kLongestLaunch, [&] { return is_idle() || is_failing_; })) {
    lock.unlock();
    in_flights_.mark_aborted();
    transport_->abort();
    lock.lock();
  }
  idle_.wait(lock, is_idle);
  if (failure_.has_ended()) return;
  busy_ = true;
  lock.unlock();
  fail_communicator(error, "a planned call or the replay of a CUDA graph");
  lock.lock();
  busy_ = false;
  idle_.notify_all();
}

/// A program that only replays graphs makes no call that could raise the error.
void Worker::warn_of_failure() const noexcept {
  try {
    try {
      poll();
    } catch (const std::exception& error) {
      if (options_.warn) options_.warn(concat("all further results are NaN: ", error.what()));
    }
  } catch (const std::exception&) {  // CommunicatorOptions::warn says that exceptions are ignored.
  }
}

void Worker::throw_if_interrupted() {
  const std::lock_guard lock(mutex_);
  if (interruption_) std::rethrow_exception(interruption_);
}

/// `error` may be only a consequence of what the device or the watch has found,
/// in an earlier call than `context`.
void Worker::fail_communicator(std::exception_ptr error, const std::string& context) noexcept {
  {
    const std::lock_guard lock(mutex_);
    is_failing_ = true;
    if (interruption_) error = interruption_;
  }
  try {
    in_flights_.drop_finished();
  } catch (const CudaError&) {  // The calls in flight then fail too.
  }
  if (planned_->progress().stage == PlanProgress::Stage::kMismatch) {
    error = std::make_exception_ptr(MismatchError(plans_.describe_mismatch(planned_->numbers())));
    pause_for(kLongestLaunch);  // The abort must not keep the other devices from finding it too.
  }
  failure_.fail(error, in_flights_.empty() ? context : in_flights_.front().context());
}

}  // namespace byzccl
