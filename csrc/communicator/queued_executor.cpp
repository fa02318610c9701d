// SPDX-License-Identifier: MIT
// The executor whose own thread runs the tasks from a queue, and watches the device between them.

#include <algorithm>
#include <byzccl/in_call_order.hpp>
#include <chrono>
#include <cstdint>
#include <deque>
#include <optional>
#include <utility>

#include "csrc/communicator/executor.hpp"
#include "csrc/faults/failure_poller.hpp"

namespace byzccl {
namespace {

class QueuedExecutor final : public Executor {
 public:
  QueuedExecutor(std::shared_ptr<Transport> transport, std::shared_ptr<Device> device, Path path)
      : Executor(std::move(transport), std::move(device), std::move(path)),
        poller_(group_.path.timeout) {
    group_.transport->interrupt_by([this] { poller_.poll(*group_.transport); });
    if (group_.device->enqueues()) watchdog_ = Thread([this] { release_blocked_thread(); });
    thread_ = Thread([this] { loop(); });
  }
  ~QueuedExecutor() override { stop(); }

  void submit(Task task) override {
    std::unique_lock lock(mutex_);
    if (!accept(task)) return;
    tasks_.push_back(std::move(task));
    changed_.notify_all();
    if (InCallOrder::is_on()) idle_.wait(lock, [&] { return unfinished_ == 0; });
  }

 private:
  void loop() {
    device().use_device();
    std::unique_lock lock(mutex_);
    std::optional<Deadline> end;
    while (true) {
      if (stopping_ && !end) end = Clock::now() + kShutdownTimeout;
      if (in_flights_.empty()) {
        const auto has_news = [&] { return stopping_ || !tasks_.empty(); };
        // Otherwise the receive buffers would stay allocated throughout the next forward pass.
        while (!has_news() && free_unused_buffers(lock)) {
          changed_.wait_for(lock, kPollInterval, has_news);
        }
        changed_.wait(lock, has_news);
        if (tasks_.empty()) break;
      } else {
        changed_.wait_for(lock, kPollInterval, [&] { return !tasks_.empty(); });
        is_polling_ = true;
        lock.unlock();
        poll_device();
        if (end && Clock::now() >= *end && !in_flights_.empty()) {
          failure_.fail_self(
              "its communicator was destroyed",
              std::make_exception_ptr(TransportError("the communicator was destroyed")));
        }
        lock.lock();
        is_polling_ = false;
        if (tasks_.empty()) continue;
      }
      Task task = std::move(tasks_.front());
      tasks_.pop_front();
      ++begun_;
      run_as_busy(lock, std::move(task));
    }
    finished_ = true;
    ended_.notify_all();
    lock.unlock();
    if (watchdog_.joinable()) watchdog_.join();
  }

  /// loop() polls nothing while it waits for a peer's header, or while a call of CUDA blocks on a
  /// stalled device. This thread then polls the transport, and aborts once a task or a poll has
  /// taken three timeouts. It counts intervals instead of reading the clock, because the whole job
  /// may have been suspended.
  void release_blocked_thread() {
    using std::chrono::milliseconds;
    device().use_device();
    const milliseconds interval = collective::poll_interval(path().timeout);
    const milliseconds limit =
        3 * std::clamp<milliseconds>(path().timeout, std::chrono::seconds(2), std::chrono::days(2));
    std::unique_lock lock(mutex_);
    std::uint64_t seen = 0;
    for (milliseconds stalled{0}; stalled < limit;) {
      if (ended_.wait_for(lock, interval, [&] { return finished_; })) return;
      const std::uint64_t progress = begun_ + in_flights_.polls();
      if (std::exchange(seen, progress) != progress || !(busy_ || is_polling_)) {
        stalled = {};
        continue;
      }
      stalled += interval;
      lock.unlock();
      failure_.poll_for_blocked_thread();
      lock.lock();
    }
    lock.unlock();
    in_flights_.mark_aborted();
    group_.transport->abort();
  }

  /// Calls Device::free_unused_buffers() without the lock, because an allocator may block.
  bool free_unused_buffers(std::unique_lock<std::mutex>& lock) {
    if (!device().enqueues()) return false;
    lock.unlock();
    const bool remain = device().free_unused_buffers();
    lock.lock();
    return remain;
  }

  void poll_device() noexcept {
    device().free_unused_buffers();
    try {
      in_flights_.watch(*group_.transport);
    } catch (const std::exception&) {
      failure_.fail(std::current_exception(), in_flights_.front().context());
    }
  }

  void run(const Task& task) noexcept override {
    Request& request = *task.request;
    if (request.error) return;
    try {
      carry_out(task);
    } catch (const std::exception&) {
      failure_.fail(std::current_exception(), request.context());
      abandon(request);
    }
  }

  std::optional<Task> peek_next_task() override {
    const std::lock_guard lock(mutex_);
    return tasks_.empty() ? std::nullopt : std::optional(tasks_.front());
  }

  void await_in_flights() override { in_flights_.watch_all(*group_.transport); }

  void end_exchange(const Task& task, const void* completion, Result& result) override {
    device().fill_nan_if_aborted(task.request->outputs, completion);
    result.in_flight = track(*task.request);
  }

  collective::FailurePoller poller_;  // It is polled while a call waits for peers.
  Thread watchdog_;
  Condition ended_;
  // The mutex guards these.
  std::deque<Task> tasks_;
  std::uint64_t begun_ = 0;  // the number of tasks so far
  bool is_polling_ = false;
};

}  // namespace

std::shared_ptr<Executor> make_queued_executor(std::shared_ptr<Transport> transport,
                                               std::shared_ptr<Device> device, Path path) {
  return std::make_shared<QueuedExecutor>(std::move(transport), std::move(device), std::move(path));
}

}  // namespace byzccl
