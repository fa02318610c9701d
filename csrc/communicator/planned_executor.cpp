// SPDX-License-Identifier: MIT
// The executor of planned calls on a device: the calling thread runs each task, and the executor's
// own thread watches the device. Whichever of them has set `busy_` owns the state.
//
// While the device is stalled, any call of CUDA may block until NCCL is aborted. The watching
// thread therefore makes none before the abort, and a third thread queries the events for it.
//
// A plan's key is the rank's header without the step and the weight, and the plan of the bucket
// before. Every add() and finish() enqueues these parts:
//
// 1. The check, in which the ranks compare their plan numbers, 0 for a call without one
//    (plan_check.hpp). It follows the sum of the bucket before on the same NCCL communicator,
//    because a second one would take memory, and the kernels of the two could deadlock.
// 2. The reduction, with the plan's headers, or with new ones if all numbers are 0.
// 3. After the last bucket, the completion check and a kernel that writes NaN after a failure. Each
//    group of FSDP2 keeps its own, because FSDP2 accumulates or offloads the result at once, and
//    runs hooks that may step the optimizer.
//
// The kernels write their progress to pinned memory, so the timeout covers the replays of graphs
// too. Calls and replays wait for each other through one event, as in NCCL.
//
// An abort ends NCCL's proxy thread, whose queue then never drains. Across nodes, replays after a
// failure therefore give NaN only until that queue is full, and then hang (NCCL 2.28.9,
// src/proxy.cc).

#include <deque>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/communicator/executor.hpp"
#include "csrc/communicator/plan_watch.hpp"

namespace byzccl {
namespace {

/// The interval between two polls while a call waits for the device.
constexpr std::chrono::microseconds kDrainInterval{50};
/// After a failure, a calling thread that has not returned within this time is blocked in CUDA.
constexpr std::chrono::milliseconds kMaxLaunchTime{100};
/// After a failure, queries of events that take longer than this are blocked.
constexpr std::chrono::seconds kMaxQueryTime{1};
/// The Header::previous of any previous output. The devices compare the outputs themselves.
constexpr std::uint64_t kHasPrevious = 1;
/// Plans that nobody has asked for keep at most so many bytes of the device between calls.
constexpr std::size_t kMaxPreferredScratch = std::size_t{256} << 20;

class PlannedExecutor final : public Executor {
 public:
  PlannedExecutor(std::shared_ptr<Transport> transport, std::shared_ptr<Device> device, Path path)
      : Executor(std::move(transport), std::move(device), std::move(path)),
        check_(agreement_.plan_check()),
        planned_(*check_.on_device()) {
    if (this->path().prefers_plans) planned_.limit_kept_memory(kMaxPreferredScratch);
    group_.transport->interrupt_by([this] { throw_if_interrupted(); });
    querying_thread_ = Thread([this] { query_events(); });
    thread_ = Thread([this] { watch(); });
  }
  ~PlannedExecutor() override { stop(); }

  void submit(Task task) override {
    std::unique_lock lock(mutex_);
    idle_.wait(lock, [&] { return !busy_; });
    if (accept(task)) run_as_busy(lock, std::move(task));
  }

 private:
  // The calling thread runs the functions from here to watch().

  void run(const Task& task) noexcept override {
    Request& request = *task.request;
    if (request.error && !failure_.has_ended()) return;
    std::shared_ptr<void> scope;
    try {
      scope = planned_.use_this_thread(task.capture);
      throw_if_interrupted();
      if (const std::exception_ptr error = failure_.error()) std::rethrow_exception(error);
      if (task.capture != 0) {
        const std::string reason = why_not_capturable(task);
        if (!reason.empty()) return fail(request, std::make_exception_ptr(InvalidArgument(reason)));
      }
      in_flights_.drop_finished();
      carry_out(task);
      if (check_.close()) planned_.end_bucket();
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
  std::string why_not_capturable(const Task& task) {
    const Declaration mine =
        declare(task, task.message, task.bucket.previous != nullptr ? kHasPrevious : 0);
    if (mine.refusal) return mine.header.reason;
    const Request& request = *task.request;
    const bool has_plan = agreement_.find_plan(request, mine.header) != nullptr;
    if (has_plan && (!request.ballot.budget || request.budget.can_be_captured())) return "";
    return concat("a CUDA graph cannot capture a call ",
                  has_plan ? "with a new StepBudget" : "without a plan",
                  ": make the same call once before the capture");
  }

  /// Leaves no stale or partial result in an exchange that could not be enqueued completely.
  void fill_with_nan(const Task& task) noexcept {
    try {
      Request& request = *task.request;
      if (task.ready) {
        device().wait_event(*task.ready);
        request.outputs.push_back(output_of(task));
      }
      device().fill_nan_if_aborted(std::exchange(request.outputs, {}), nullptr);
      group_.transport->abort();       // It waits for the device.
    } catch (const std::exception&) {  // The device itself has failed.
    }
  }

  /// The other thread enforces the timeout.
  void await_in_flights() override {
    for (in_flights_.drop_finished(); !in_flights_.empty(); in_flights_.drop_finished()) {
      throw_if_interrupted();
      pause_for(kDrainInterval);
    }
  }

  Digest digest_previous(const Task& task) override {
    return path().planned ? Digest{.value = kHasPrevious} : Executor::digest_previous(task);
  }

  /// The devices compare the previous output in a second check. The result is a copy that is
  /// finite.
  const void* take_previous(const Task& task) override {
    const collective::Bucket& bucket = task.bucket;
    if (!path().planned) return bucket.previous;
    const PreviousOnDevice previous =
        planned_.take_previous(bucket.previous, bucket.d, bucket.dtype);
    task.request->scratch.push_back(previous.copy);
    check_.run({.number = LaunchedPlan::kFirstDigest, .digest = previous.digest.get()}, {});
    return previous.copy.get();
  }

  void end_exchange(const Task& task, const void* completion, Result& result) override {
    const Request& request = *task.request;
    check_.close();
    const auto step = result.pending_report.step = device().allocate(sizeof(std::int64_t));
    planned_.end(request.outputs, completion, static_cast<std::int64_t*>(step.get()));
    if (task.capture != 0) result.pending_report.log_replays(planned_);
    auto end = planned_.record_end();
    result.in_flight = task.capture != 0
                           ? in_flights_.add_captured(std::move(end))
                           : in_flights_.add(std::move(end), nullptr, request.context());
    const std::lock_guard lock(mutex_);
    if (task.capture == 0) to_query_.push_back(result.in_flight);
  }

  void throw_if_interrupted() {
    const std::lock_guard lock(mutex_);
    if (interruption_) std::rethrow_exception(interruption_);
  }

  /// It polls even while no call is known to be in flight, because a graph may be replayed.
  void watch() {
    device().use_device();
    PlanWatch watch(planned_, *group_.transport, group_.messenger.waits(), path());
    std::unique_lock lock(mutex_);
    std::optional<Deadline> end;
    while (busy_ || !failure_.has_ended()) {
      changed_.wait_for(lock, kPollInterval, [&] { return stopping_ && !end; });
      if (stopping_ && !end) end = Clock::now() + kShutdownTimeout;
      try {
        lock.unlock();
        watch.poll();
        if (end && Clock::now() >= *end) throw TransportError("the communicator was destroyed");
        lock.lock();
        if (query_error_) std::rethrow_exception(query_error_);
        if (!busy_ && end && in_flights_.empty() && watch.is_idle()) break;
      } catch (const std::exception&) {
        if (!lock) lock.lock();
        interrupt(lock, std::current_exception());
      }
    }
    is_watching_ = false;
    changed_.notify_all();
    if (!stopping_) {
      lock.unlock();
      warn_of_failure();
      lock.lock();
    }
    changed_.wait(lock, [&] { return stopping_; });
    idle_.wait(lock, [&] { return !busy_; });
    finished_ = true;
    lock.unlock();
    querying_thread_.join();
  }

  /// Events are queried and destroyed outside the mutex.
  void query_events() {
    std::deque<std::shared_ptr<const InFlight>> calls;
    try {
      device().use_device();
      while (await_next_query(calls)) {
        planned_.query_bucket_ends();
        while (!calls.empty() && calls.front()->reached()) calls.pop_front();
        std::vector<std::shared_ptr<InFlight>> reached;
        const std::lock_guard lock(mutex_);
        if (!busy_) reached = in_flights_.take_reached();
        ++queries_;
        queried_.notify_all();
      }
    } catch (const std::exception&) {
      const std::lock_guard lock(mutex_);
      query_error_ = std::current_exception();
      queried_.notify_all();
    }
  }

  /// Adds the new calls to `calls`. Returns false once the device is no longer watched.
  bool await_next_query(std::deque<std::shared_ptr<const InFlight>>& calls) {
    std::unique_lock lock(mutex_);
    changed_.wait_for(lock, kPollInterval, [&] { return !is_watching_; });
    calls.insert(calls.end(), to_query_.begin(), to_query_.end());
    to_query_.clear();
    return is_watching_;
  }

  /// Fails the communicator while the calling thread may be running a call. A launch blocks once
  /// the queue of a stalled device is full, and then only an abort releases that thread.
  void interrupt(std::unique_lock<std::mutex>& lock, const std::exception_ptr& error) {
    interruption_ = error;
    const auto is_idle = [&] { return !busy_; };
    if (!idle_.wait_for(lock, kMaxLaunchTime, [&] { return is_idle() || is_failing_; })) {
      lock.unlock();
      in_flights_.mark_aborted();
      group_.transport->abort();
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
  void warn_of_failure() const {
    try {
      poll();
    } catch (const std::exception& error) {
      const auto* const loss = dynamic_cast<const TransportError*>(&error);
      path().warn({"planned-call-failed",
                   concat("this result is NaN, and further replays may hang: ", error.what()),
                   loss ? path().job_ranks.of_each(loss->suspects()) : std::vector<int>()});
    }
  }

  /// `error` may be only a consequence of what the device or the watch has found, in an earlier
  /// call than `context`. The thread that owns the state calls it.
  void fail_communicator(std::exception_ptr error, const std::string& context) noexcept {
    {
      std::unique_lock lock(mutex_);
      is_failing_ = true;
      if (interruption_) error = interruption_;
      // Calls that have ended by now do not fail. The current query may have begun too early.
      const std::int64_t enough = queries_ + 2;
      queried_.wait_for(lock, kMaxQueryTime,
                        [&] { return queries_ >= enough || query_error_ || !is_watching_; });
    }
    const auto kept_until_aborted = in_flights_.take_reached();
    if (planned_.progress().stage == PlanProgress::Stage::kMismatch) {
      error = std::make_exception_ptr(MismatchError(
          agreement_.plans().describe_mismatch(planned_.numbers(), path().job_ranks)));
      pause_for(kMaxLaunchTime);  // The abort must not keep the other devices from finding it too.
    }
    failure_.fail(error, in_flights_.empty() ? context : in_flights_.front().context());
  }

  collective::PlanCheck& check_;
  PlannedDevice& planned_;
  Thread querying_thread_;
  Condition queried_;
  // The mutex guards these.
  std::exception_ptr interruption_;  // the failure that watch() has found
  bool is_failing_ = false;          // fail_communicator() has begun.
  bool is_watching_ = true;
  std::vector<std::shared_ptr<const InFlight>> to_query_;
  std::int64_t queries_ = 0;  // the finished rounds of query_events()
  std::exception_ptr query_error_;
};

}  // namespace

std::shared_ptr<Executor> make_planned_executor(std::shared_ptr<Transport> transport,
                                                std::shared_ptr<Device> device, Path path) {
  return std::make_shared<PlannedExecutor>(std::move(transport), std::move(device),
                                           std::move(path));
}

}  // namespace byzccl
