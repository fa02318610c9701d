// SPDX-License-Identifier: MIT
#include "csrc/communicator/failure.hpp"

#include <byzccl/wrong_result_error.hpp>
#include <utility>
#include <vector>

#include "csrc/base/printable.hpp"
#include "csrc/collective/agreement/echoes.hpp"
#include "csrc/communicator/plan_watch.hpp"
#include "csrc/faults/peer_errors.hpp"

namespace byzccl {

using collective::Stage;

namespace {

/// All devices find a wrong result at about the same time. A rank leaves the other hosts this long
/// to see that, before its abort reaches them as a lost connection.
constexpr std::chrono::milliseconds kTimeToFindWrongResult{250};

using Kind = collective::FaultReport::Kind;

/// Extends `error` to say that the device did not release the vectors in time.
std::exception_ptr with_unreleased_vectors(const std::exception_ptr& error) {
  const std::string more =
      "; the device did not release the vectors in time: it may still read and write them";
  try {
    std::rethrow_exception(error);
  } catch (const TransportError& known) {
    return std::make_exception_ptr(
        TransportError(known.what() + more, known.suspects(), known.contested()));
  } catch (const std::exception& other) {
    return std::make_exception_ptr(Error(other.what() + more));
  }
}

/// Returns the ranks that an error blames. A local error blames this rank.
std::vector<int> suspects_in(const std::exception_ptr& error, int rank) {
  try {
    std::rethrow_exception(error);
  } catch (const TransportError& named) {
    return named.suspects();
  } catch (const WrongResultError&) {
    return {};
  } catch (...) {
    return {rank};
  }
}

bool is_on_host(Transport& transport) { return &transport.control() == &transport; }

}  // namespace

CommunicatorFailure::CommunicatorFailure(std::shared_ptr<Transport> transport,
                                         collective::Messenger& messenger, InFlights& in_flights,
                                         collective::FailureWatch& watch)
    : transport_(std::move(transport)),
      messenger_(messenger),
      in_flights_(in_flights),
      watch_(watch) {}

void CommunicatorFailure::give_up(std::string_view reason) noexcept {
  {
    const std::lock_guard lock(mutex_);
    if (gave_up_) return;
    gave_up_ = true;
    reason_ = printable(reason);
  }
  collective::announce(*transport_, std::string(reason));
  in_flights_.mark_aborted();
  transport_->abort();
}

void CommunicatorFailure::poll_for_blocked_thread() noexcept {
  std::unique_lock lock(verdict_mutex_, std::try_to_lock);
  if (!lock || verdict_) return;
  try {
    transport_->poll();
  } catch (const collective::NetworkError& error) {
    // A rank that is blamed for hanging must stay silent, or later readers would contest that.
    const auto blame = collective::somebody_failed(*transport_)
                           ? collective::verdict_against(*transport_)
                           : std::nullopt;
    // The connections stay open until the verdict, or the peers would report this rank as lost.
    verdict_ = blame ? std::make_exception_ptr(*blame)
                     : agree_on_verdict({report_of(error)}, messenger_.waits().state().call);
    lock.unlock();
    in_flights_.mark_aborted();
    transport_->abort();
  } catch (const WrongResultError&) {  // The device holds its stream until the abort.
    verdict_ = std::current_exception();
    lock.unlock();
    in_flights_.mark_aborted();
    transport_->abort();
  } catch (const PeerError&) {  // It is only the consequence of a timeout or an abort.
    return;
  } catch (const std::exception& own) {
    lock.unlock();
    give_up(concat("it failed: ", own.what()));
  }
}

std::exception_ptr CommunicatorFailure::given_up() {
  const std::lock_guard lock(mutex_);
  if (!gave_up_) return nullptr;
  return std::make_exception_ptr(TransportError("gave up: " + reason_));
}

void CommunicatorFailure::wait_for_readers() noexcept {
  if (ended_ || !given_up()) return;
  transport_->control().stay_for_others({transport_->rank()});
}

std::exception_ptr CommunicatorFailure::error() {
  if (!error_) error_ = given_up();
  return error_;
}

void CommunicatorFailure::fail(const std::exception_ptr& error,
                               const std::string& context) noexcept {
  try {
    std::rethrow_exception(error);
  } catch (const PeerError& peers) {
    end(judge(peers, context));
  } catch (const WrongResultError& wrong) {
    pause_for(kTimeToFindWrongResult);
    fail_self(wrong.what(), error);
  } catch (const std::exception& own) {
    fail_self(concat("it failed: ", own.what()), error);
  }
}

void CommunicatorFailure::fail_self(const std::string& reason, std::exception_ptr error) noexcept {
  collective::announce(*transport_, reason);
  end(std::move(error));
}

/// Messages and reductions in flight may be dropped only after the transport has released their
/// buffers.
void CommunicatorFailure::end(std::exception_ptr error) noexcept {
  ended_ = true;
  in_flights_.mark_all_failing();
  transport_->abort();
  const bool held = !transport_->let_go();
  if (held) error = with_unreleased_vectors(error);
  in_flights_.fail_all(error, held ? transport_ : nullptr);
  messenger_.drop_all();
  transport_->control().stay_for_others(suspects_in(error, transport_->rank()));
  error_ = std::move(error);
}

std::exception_ptr CommunicatorFailure::judge(const PeerError& error, const std::string& context) {
  if (const std::exception_ptr reason = given_up()) return reason;
  const std::lock_guard lock(verdict_mutex_);
  if (!verdict_) verdict_ = agree_on_verdict(witness(error), context);
  return verdict_;
}

/// Any thread that holds `verdict_mutex_` may call it.
std::exception_ptr CommunicatorFailure::agree_on_verdict(collective::Witness seen,
                                                         const std::string& context) {
  seen.ranks_per_voter = messenger_.path().ranks_per_voter;
  seen.f = messenger_.f();
  seen.job_ranks = messenger_.path().job_ranks;
  seen.is_checked = messenger_.path().is_checked();
  if (misses_ranks(seen.seen)) {  // A protocol violation must be reported in any case.
    if (const auto verdict = watch_.verdict_while_stopped())
      return std::make_exception_ptr(*verdict);
  }
  // Only on the host: a device reaches a call later than it was made, and may be slow to abort.
  if (is_on_host(*transport_)) {
    seen.since = messenger_.waits().state().begun_before;
    seen.close = [this] { transport_->abort(); };
  }
  return std::make_exception_ptr(
      collective::judge(*transport_, seen, messenger_.path().timeout, context));
}

/// Describes the failure as this rank observed it. Until all ranks have entered the call, a rank
/// may be late for a good reason, and one that is alive will respond. After that, every live rank
/// is expected to be present. Any thread may call it.
collective::FaultReport CommunicatorFailure::report_of(const PeerError& error) {
  collective::FaultReport seen{error.timed_out() ? Kind::kTimedOut : Kind::kGone, {}};
  if (error.peer() != PeerError::kAny) seen.peers.push_back(error.peer());
  if (dynamic_cast<const ProtocolError*>(&error) != nullptr) {
    seen.kind = Kind::kLied;
    seen.detail = error.what();
    return seen;
  }
  if (const auto* contradiction = dynamic_cast<const collective::ContradictionError*>(&error)) {
    return {Kind::kContradicted, contradiction->suspects(), error.what()};
  }
  collective::note_cause(error, seen);
  const collective::Waits::State state = messenger_.waits().state();
  seen.everybody = seen.peers.empty() || state.stage == Stage::kTogether;
  seen.has_waited = watch_.has_waited_long();
  seen.is_behind = watch_.admits_being_behind();
  seen.was_stuck = seen.has_waited && !seen.peers.empty() && is_on_host(*transport_) &&
                   state.last_wait >= collective::time_to_be_stuck(messenger_.path().timeout);
  return seen;
}

/// Adds the ranks that this rank is missing to its report.
collective::Witness CommunicatorFailure::witness(const PeerError& error) {
  collective::FaultReport seen = report_of(error);
  if (!misses_ranks(seen)) return {seen};
  const bool late = seen.kind == Kind::kTimedOut;
  for (const int peer : late ? messenger_.missing() : messenger_.lost()) {
    if (peer != error.peer()) seen.peers.push_back(peer);
  }
  if (const auto* missing = dynamic_cast<const MissingRanksError*>(&error)) {
    seen.peers = missing->ranks();
    seen.was_interrupted = missing->is_early();
  }
  collective::Witness witness{seen};
  if (!late) witness.lost = [this] { return messenger_.lost(); };
  if (!late) witness.missing = [this] { return messenger_.missing(); };
  return witness;
}

}  // namespace byzccl
