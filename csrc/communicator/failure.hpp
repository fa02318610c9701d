// SPDX-License-Identifier: MIT
// How a communicator fails: which ranks it blames, and what it reports to the others.

#pragma once

#include <exception>
#include <memory>
#include <mutex>
#include <string>
#include <string_view>

#include "csrc/collective/messenger.hpp"
#include "csrc/communicator/in_flight.hpp"
#include "csrc/faults/failure_watch.hpp"
#include "csrc/faults/faults.hpp"

namespace byzccl {

/// The failure state of a communicator. After a failure, no message of the group can be trusted.
class CommunicatorFailure {
 public:
  /// @param messenger  knows which messages are in flight, and the stage of the call
  /// @param in_flights  the device work that fails with the communicator
  CommunicatorFailure(std::shared_ptr<Transport> transport, collective::Messenger& messenger,
                      InFlights& in_flights, collective::FailureWatch& watch);

  /// Fails all current and future calls. Any thread may call it; repeated calls do nothing.
  void give_up(std::string_view reason) noexcept;
  /// Polls the transport in place of the thread that runs the calls, while that thread is blocked.
  /// After an error it informs the other ranks, and releases that thread by an abort. Another
  /// thread calls it, and may block until the ranks have agreed on a verdict.
  void poll_for_blocked_thread() noexcept;

  // Only the thread that runs the calls may use the functions below.

  /// The error that every call raises from now on; null while nothing has failed.
  std::exception_ptr error();
  /// Handles `error` from the exchange `context`. If peers caused it, the ranks agree on whom to
  /// blame. Otherwise this rank announces its own failure.
  void fail(const std::exception_ptr& error, const std::string& context) noexcept;
  /// Announces that this rank failed for `reason`, and fails the communicator with `error`.
  void fail_self(const std::string& reason, std::exception_ptr error) noexcept;
  /// Whether fail() or fail_self() has run.
  bool has_ended() const { return ended_; }
  /// Call it when the communicator shuts down. If it gave up while idle and the store would end
  /// with this process, this waits so that the other ranks can read the reason.
  void wait_for_readers() noexcept;

 private:
  std::exception_ptr given_up();
  std::exception_ptr judge(const PeerError& error, const std::string& context);
  collective::Witness witness(const PeerError& error);
  collective::FaultReport report_of(const PeerError& error);
  std::exception_ptr agree_on_verdict(collective::Witness seen, const std::string& context);
  void end(std::exception_ptr error) noexcept;

  const std::shared_ptr<Transport> transport_;
  collective::Messenger& messenger_;
  InFlights& in_flights_;
  collective::FailureWatch& watch_;
  std::exception_ptr error_;
  bool ended_ = false;  // end() has run, including its wait for the other ranks

  // A rank writes only one fault report, so only one of its threads may take part in the agreement.
  // What the other thread finds later, even a protocol violation, only fails its call.
  std::mutex verdict_mutex_;
  std::exception_ptr verdict_;

  std::mutex mutex_;  // guards the members below
  bool gave_up_ = false;
  std::string reason_;
};

}  // namespace byzccl
