// SPDX-License-Identifier: MIT
// Executes a communicator's calls in order. This class has the steps of a task, which are the same
// on every path. queued_executor.cpp and planned_executor.cpp say which thread runs them, and how
// it waits for the device.

#pragma once

#include <atomic>
#include <byzccl/communicator.hpp>
#include <chrono>
#include <exception>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <string_view>

#include "csrc/communicator/call_agreement.hpp"
#include "csrc/communicator/call_series.hpp"
#include "csrc/communicator/failure.hpp"
#include "csrc/communicator/fusing.hpp"
#include "csrc/communicator/group.hpp"
#include "csrc/communicator/in_flight.hpp"
#include "csrc/communicator/reduction_factory.hpp"
#include "csrc/communicator/request.hpp"
#include "csrc/faults/failure_watch.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {

/// A derived class starts `thread_` at the end of its constructor, and calls stop() in its
/// destructor.
class Executor {
 public:
  virtual ~Executor() = default;
  Executor(const Executor&) = delete;
  Executor& operator=(const Executor&) = delete;

  const Transport& transport() const { return *group_.transport; }
  const Path& path() const { return group_.path; }
  const collective::Traffic& traffic() const { return group_.traffic; }
  Device& device() const { return *group_.device; }
  /// The stream with which the caller's subsequent calls are ordered.
  CUstream_st* stream() const { return stream_; }
  void use_stream(CUstream_st* stream) { stream_ = stream; }

  /// Opens an exchange. @throws InvalidArgument if one is already open
  void open();
  std::int64_t opened() const { return opened_; }
  /// Takes the next task of the open exchange. The last task closes the exchange, and the request's
  /// outcome is set whether that task succeeds or not. It blocks only under InCallOrder, or if the
  /// calling thread runs a call without a plan.
  virtual void submit(Task task) = 0;
  /// As Communicator::poll().
  void poll() const;

  void abort(std::string_view reason) noexcept { failure_.give_up(reason); }
  /// Lets the complete calls run unless an exception is in flight, aborts the remaining tasks, and
  /// joins the thread. Later tasks fail. Repeated calls do nothing.
  void stop() noexcept;

 protected:
  /// The interval between two polls of the work in flight on a device.
  static constexpr std::chrono::milliseconds kPollInterval{5};
  /// How long work in flight may continue once the communicator is being destroyed.
  static constexpr std::chrono::seconds kShutdownTimeout{10};

  Executor(std::shared_ptr<Transport> transport, std::shared_ptr<Device> device, Path path);

  /// Calls carry_out(), and handles what it throws.
  virtual void run(const Task& task) noexcept = 0;
  /// Waits until all work in `in_flights_` is done. @throws as InFlights::watch()
  virtual void await_in_flights() = 0;
  /// Returns what the header says about the previous output, which the task must have.
  virtual Digest digest_previous(const Task& task);
  /// Returns the task that runs next, if it has been submitted.
  virtual std::optional<Task> peek_next_task() { return std::nullopt; }
  /// Returns the previous output that the reduction is to read.
  virtual const void* take_previous(const Task& task) { return task.bucket.previous; }
  /// Enqueues the work that ends an exchange, and sets Result::in_flight.
  /// @param completion  as Device::fill_nan_if_aborted()
  virtual void end_exchange(const Task& task, const void* completion, Result& result) = 0;

  // The caller of these holds the lock.
  /// Registers a submitted task. Returns false, and fails it, if the communicator is destroyed.
  bool accept(const Task& task);
  /// Releases the lock while the task runs.
  void run_as_busy(std::unique_lock<std::mutex>& lock, Task task);

  /// @throws PeerError, or any error of the device
  void carry_out(const Task& task);
  Declaration declare(const Task& task, collective::MessageKind message, std::uint64_t previous);
  /// The memory to which this rank's result of the bucket is written.
  std::span<std::byte> output_of(const Task& task) const;
  /// Starts to track the work enqueued so far. Returns null if the device is synchronous.
  std::shared_ptr<InFlight> track(const Request& request);
  /// Waits until all enqueued work is done. @throws as InFlights::watch()
  void drain_device(const Request& request);
  /// Ends the request with `error`. The communicator stays usable.
  void fail(Request& request, std::exception_ptr error) noexcept;
  /// Ends the request after the communicator has failed.
  void abandon(Request& request) noexcept;

  // Only the thread that runs the calls accesses the members below, up to the mutex.
  Group group_;
  CallAgreement agreement_;
  InFlights in_flights_;
  collective::FailureWatch failure_watch_;
  CommunicatorFailure failure_;

  std::mutex mutex_;
  Condition changed_;
  Condition idle_;      // It is notified when either count below falls to 0.
  int unfinished_ = 0;  // the accepted tasks that have not finished running
  int promised_ = 0;    // those of them up to the end of the last call that is no refusal
  bool busy_ = false;
  bool stopping_ = false;
  bool finished_ = false;  // The thread no longer accesses any request.
  Thread thread_;

 private:
  bool agree(const Task& task, collective::MessageKind message, std::uint64_t previous);
  bool agree_without_header(const Task& task);
  bool continue_series(const Task& task);
  void run_agreed_call(const Task& task);
  void add_agreed_bucket(const Task& task);
  collective::Bucket bucket_to_send(const Task& task);
  void note_output(const Task& task);
  void add_zeros_for_missing_buckets(Request& request);
  void expect_next_bucket(const Request& request);
  void send_next_header(const Request& request);
  void announce_previous_result(const Task& task);
  void drain(const Request& request);
  void create_reduction(const Task& task, bool whole);
  bool prepare_later_bucket(Request& request, const collective::Bucket& bucket);
  void fail_on_all_ranks(Request& request);
  void finish(const Task& task);
  bool accepts(Request& request, const Result& result);
  std::shared_ptr<void> check_results(Request& request, collective::PendingReport& report);
  std::shared_ptr<void> check_completion(Request& request);
  collective::Tools tools_for(Request& request);
  Report report_of(const Request& request);

  CallSeries series_{group_};
  Fusing fusing_;
  ReductionFactory reductions_;
  const std::shared_ptr<const InFlight> lifetime_;  // It fails with the communicator, for poll().
  std::atomic<CUstream_st*> stream_{nullptr};
  std::atomic<std::int64_t> opened_{0};  // the number of exchanges that were opened
  // The mutex guards these.
  bool open_ = false;
  std::string refusal_;  // the reason of the latest refusal, until all tasks have run
};

std::shared_ptr<Executor> make_queued_executor(std::shared_ptr<Transport> transport,
                                               std::shared_ptr<Device> device, Path path);
std::shared_ptr<Executor> make_planned_executor(std::shared_ptr<Transport> transport,
                                                std::shared_ptr<Device> device, Path path);

}  // namespace byzccl
