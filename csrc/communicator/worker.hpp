// SPDX-License-Identifier: MIT
// The thread that carries out a communicator's calls, in their order.

#pragma once

#include <atomic>
#include <byzccl/communicator.hpp>
#include <deque>
#include <exception>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>
#include <vector>

#include "csrc/collective/echoes.hpp"
#include "csrc/collective/header.hpp"
#include "csrc/collective/messenger.hpp"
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
  /// The stream that the caller's calls from now on are ordered with.
  CUstream_st* stream() const { return stream_; }
  void use_stream(CUstream_st* stream) { stream_ = stream; }

  /// One exchange is open at a time. @throws InvalidArgument
  void open();
  std::int64_t opened() const { return opened_; }
  /// The next task of the open exchange, which its last one closes. Whatever becomes of that one,
  /// the outcome of the request is told.
  void enqueue(Task task);

  void abort(std::string_view reason) noexcept { failure_.give_up(reason); }
  /// Joins the thread; gives up the tasks under way. Later tasks fail. Again is a no-op.
  void stop() noexcept;

 private:
  void loop();
  void run(const Task& task) noexcept;
  void settle(Request& request) noexcept;
  void carry_out(const Task& task);
  Digest digest_previous(const Task& task);
  bool agree(const Task& task, collective::MessageKind message, std::uint64_t previous);
  bool has_voters() const { return options_.ranks_per_voter > 1; }
  Declaration declare_own(const Task& task, collective::MessageKind message,
                          std::uint64_t previous);
  collective::Agreement exchange_headers(Declaration mine);
  std::vector<int> declared_zeros() const;
  void make_reduction(const Task& task, bool whole);
  std::unique_ptr<collective::Reduction> begin_exchange(const Task& task, bool whole);
  void warn_if_unprotected(const collective::Call& call, const Plan& plan);
  void finish(Request& request);
  std::shared_ptr<InFlight> track(const Request& request);
  void drain_device(const Request& request);
  void watch() noexcept;
  void fail(Request& request, std::exception_ptr error) noexcept;
  void abandon(Request& request) noexcept;
  Report report_of(const Request& request);

  const std::shared_ptr<Transport> transport_;
  const std::shared_ptr<Device> device_;
  const CommunicatorOptions options_;
  std::atomic<CUstream_st*> stream_{nullptr};
  std::atomic<std::int64_t> opened_{0};  // exchanges
  collective::Traffic traffic_;
  collective::Messenger messenger_;

  // The thread's alone.
  collective::Subgroup vectors_;  // this rank's part of each
  collective::Subgroup parts_;    // of this rank's vector, or of its voter's
  collective::Subgroup everybody_;
  // Headers go to all ranks. With `ranks_per_voter` they go to the ranks of this voter, and then
  // from each of these to its counterpart in the other voters.
  collective::Subgroup& agreeing_;
  std::vector<collective::Header> headers_;
  collective::Echoes echoes_;
  std::vector<collective::Header> member_headers_;
  collective::Echoes member_echoes_;
  Fusing fusing_;
  std::int64_t step_ = options_.first_step;
  const std::uint64_t nonce_;
  const std::uint64_t node_;  // as Header::place of a sketched add
  bool has_warned_ = false;
  InFlights in_flights_;
  collective::FailureWatch failure_watch_;
  CommunicatorFailure failure_;
  collective::FailurePoller lookout_;  // while a call waits for peers

  std::mutex mutex_;
  Condition changed_;
  std::deque<Task> tasks_;
  bool open_ = false;
  bool busy_ = false;
  bool stopping_ = false;
  bool finished_ = false;  // the thread touches no request any more

  Thread thread_;  // last: it starts when all else is there
};

}  // namespace byzccl
