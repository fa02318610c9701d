// SPDX-License-Identifier: MIT
// Executes a communicator's calls in order: on its own thread, or on the calling thread if the
// calls are planned and on a device. In that case its own thread only watches the device.

#pragma once

#include <atomic>
#include <byzccl/communicator.hpp>
#include <deque>
#include <exception>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <set>
#include <span>
#include <string>
#include <string_view>
#include <utility>
#include <vector>

#include "csrc/collective/device_voting.hpp"
#include "csrc/collective/echoes.hpp"
#include "csrc/collective/header.hpp"
#include "csrc/collective/messenger.hpp"
#include "csrc/collective/plan_check.hpp"
#include "csrc/collective/subgroup.hpp"
#include "csrc/communicator/failure.hpp"
#include "csrc/communicator/fusing.hpp"
#include "csrc/communicator/in_flight.hpp"
#include "csrc/communicator/request.hpp"
#include "csrc/faults/failure_watch.hpp"
#include "csrc/scheduler/scheduler.hpp"

namespace byzccl {

class Worker {
 public:
  Worker(std::shared_ptr<Transport> transport, const CommunicatorOptions& options);
  ~Worker();
  Worker(const Worker&) = delete;
  Worker& operator=(const Worker&) = delete;

  const Transport& transport() const { return *transport_; }
  const CommunicatorOptions& options() const { return options_; }
  const collective::Traffic& traffic() const { return traffic_; }
  Device& device() const { return *device_; }
  /// The stream with which the caller's subsequent calls are ordered.
  CUstream_st* stream() const { return stream_; }
  void use_stream(CUstream_st* stream) { stream_ = stream; }

  /// Computes Request::always_votes.
  bool always_votes(const Request& request) const;
  /// Opens an exchange. @throws InvalidArgument if one is already open
  void open();
  std::int64_t opened() const { return opened_; }
  /// Queues the next task of the open exchange. The last task closes the exchange, and the
  /// request's outcome is set whether that task succeeds or not. It blocks only under
  /// InCallOrder, or for a call without a plan that the calling thread runs.
  void enqueue(Task task);
  /// As Communicator::poll().
  void poll() const;

  void abort(std::string_view reason) noexcept { failure_.give_up(reason); }
  /// Aborts pending tasks and joins the thread. Later tasks fail. Repeated calls do nothing.
  void stop() noexcept;

 private:
  /// The interval between two polls of the work in flight on a device.
  static constexpr std::chrono::milliseconds kWatchPause{5};
  /// How long work in flight may continue once the communicator is being destroyed.
  static constexpr std::chrono::seconds kPatience{10};

  void loop();
  void run_as_busy(std::unique_lock<std::mutex>& lock, Task task);
  bool free_unused_buffers(std::unique_lock<std::mutex>& lock);
  void run(const Task& task) noexcept;
  void settle(Request& request) noexcept;
  void carry_out(const Task& task);
  Digest digest_previous(const Task& task);
  collective::Bucket check_previous(const Task& task);
  bool agree(const Task& task, collective::MessageKind message, std::uint64_t previous);
  const CallPlan* check_plan(const Task& task, const CallPlan* plan);
  collective::Agreement recall(const CallPlan& plan, Request& request);
  void keep_plan(const Task& task, const collective::Header& own, bool last);
  const CallPlan* find_plan(const Request& request, const collective::Header& own) const;
  void split_ranks();
  void start_checks(const Task& task);
  const std::int64_t* device_step() const {
    return planned_ != nullptr ? planned_->step() : nullptr;
  }
  collective::Tools tools_for(Request& request);
  bool has_voters() const { return options_.ranks_per_voter > 1; }
  Declaration declare_own(const Task& task, collective::MessageKind message,
                          std::uint64_t previous);
  collective::Agreement exchange_headers(Declaration mine);
  std::vector<int> declared_zeros() const;
  void make_reduction(const Task& task, bool whole);
  std::unique_ptr<collective::Reduction> begin_exchange(const Task& task, bool whole);
  void prepare_budget(const Task& task, const Plan& plan, bool whole);
  Votes count_votes_of(Request& request, const std::vector<int>& ignored);
  void warn_if_unprotected(const collective::Call& call, const Plan& plan);
  std::span<std::byte> output_of(const Task& task) const;
  void finish(const Task& task);
  std::shared_ptr<void> check_completion(Request& request);
  std::shared_ptr<InFlight> track(const Request& request);
  void drain_device(const Request& request);
  void watch() noexcept;
  void fail(Request& request, std::exception_ptr error) noexcept;
  void abandon(Request& request) noexcept;
  Report report_of(const Request& request);

  // These are defined in calling_thread.cpp.
  void run_here(const Task& task) noexcept;
  std::string why_not_capturable(const Task& task);
  void fill_with_nan(const Task& task) noexcept;
  void drain_here();
  void watch_planned_calls();
  void interrupt(std::unique_lock<std::mutex>& lock, const std::exception_ptr& error);
  void warn_of_failure() const noexcept;
  void throw_if_interrupted();
  void fail_communicator(std::exception_ptr error, const std::string& context) noexcept;

  const std::shared_ptr<Transport> transport_;
  const std::shared_ptr<Device> device_;
  const CommunicatorOptions options_;
  std::atomic<CUstream_st*> stream_{nullptr};
  std::atomic<std::int64_t> opened_{0};  // number of exchanges opened
  collective::Traffic traffic_;
  collective::Messenger messenger_;

  // Only the thread that runs the calls accesses the members below, up to the mutex.
  collective::Subgroup vectors_;  // the ranks that hold the same part of each vector
  collective::Subgroup parts_;    // the ranks that share this rank's vector or voter
  collective::Subgroup everybody_;
  // Headers go to all ranks. With `ranks_per_voter` they go to the ranks of this voter, and then
  // from each of these to its counterpart in the other voters.
  collective::Subgroup& agreeing_;
  std::vector<collective::Header> headers_;
  collective::Echoes echoes_;
  std::vector<collective::Header> member_headers_;
  collective::Echoes member_echoes_;
  Fusing fusing_;
  CallPlans plans_;
  collective::PlanCheck plan_check_;
  PlannedDevice* const planned_;  // If it is set, the calling thread runs the calls.
  std::optional<collective::DeviceVoting> voting_;  // set with `planned_`
  bool has_open_check_ = false;                     // PlannedDevice::end() or end_bucket() is due.
  std::int64_t step_ = options_.first_step;
  const std::uint64_t nonce_;
  const std::uint64_t node_;  // the Header::place under `sketched`, and otherwise 0
  bool has_warned_ = false;
  // The budgets of exchanges that bring none, by their rule and the size of their first bucket.
  std::map<std::pair<std::string, std::int64_t>, std::shared_ptr<StepBudget>> budgets_;
  std::set<std::shared_ptr<StepBudget>> captured_budgets_;  // Replays still use their memory.
  InFlights in_flights_;
  const std::shared_ptr<const InFlight> lifetime_ =
      in_flights_.add_captured(nullptr);  // for poll()
  collective::FailureWatch failure_watch_;
  CommunicatorFailure failure_;
  collective::FailurePoller poller_;  // polled while a call waits for peers

  std::mutex mutex_;
  Condition changed_;
  Condition idle_;  // notified when all tasks have run
  std::deque<Task> tasks_;
  bool open_ = false;
  bool busy_ = false;
  std::exception_ptr interruption_;  // the failure that watch_planned_calls() has found
  bool is_failing_ = false;          // fail_communicator() has begun
  bool stopping_ = false;
  bool finished_ = false;  // the thread no longer accesses any request

  Thread thread_;  // declared last, so that it starts after all other members exist
};

}  // namespace byzccl
