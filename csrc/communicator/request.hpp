// SPDX-License-Identifier: MIT
// The state of one exchange, shared by the caller, who describes it, and the executor, who runs it.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/report.hpp>
#include <exception>
#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <utility>
#include <vector>

#include "csrc/collective/agreement/agreement.hpp"
#include "csrc/collective/agreement/header.hpp"
#include "csrc/collective/algorithms/fused.hpp"
#include "csrc/collective/checks/result_checker.hpp"
#include "csrc/collective/pending_report.hpp"
#include "csrc/communicator/call_plans.hpp"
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

/// The outcome of an exchange, which the executor sets once and the caller reads.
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

struct Request {
  Request(const Path& path, collective::Call made, Ballot cast = {});

  /// The step and the call, for error messages.
  std::string context() const;
  /// Whether the ranks have already agreed on the next bucket.
  bool owes_bucket() const { return follows_layout && adds < std::ssize(ballot.layout); }
  /// Whether the ranks exchange another header only if one of them refuses the call.
  bool ends_without_header() const { return follows_layout && reduction->carries_statuses(); }
  void free_scratch() noexcept {
    checker.reset();
    reduction.reset();
    scratch.clear();
    on_result = nullptr;
  }

  const Rule named_rule;  ///< The caller has given it. Call::rule may carry it out in another form.
  const collective::Call call;
  const Ballot ballot;
  /// Whether the devices count the votes even without weights, so that a rank may stay out of a
  /// repeated call.
  const bool always_votes;
  const collective::Planning planning;

  // Only the executor accesses the members below until it has set the outcome.
  BudgetUse budget;
  Phases phases;
  std::unique_ptr<collective::Reduction> reduction;
  std::optional<collective::ResultChecker> checker;
  /// Once it is set, the rest of the exchange is skipped. At the end the executor gives it to the
  /// outcome and keeps no copy, because the waiting thread reads it.
  std::exception_ptr error;
  std::int64_t step = -1;  ///< set when the exchange begins
  std::int64_t adds = 0;
  bool follows_layout = false;  ///< the first header has stood for all buckets of Ballot::layout
  CallPlans::Position position = 0;
  bool planned = true;                          ///< no headers have been exchanged so far
  collective::FusedReduction* fused = nullptr;  ///< `reduction`, while it is fused
  std::shared_ptr<const DeviceEvent> ready;     ///< Task::ready of the latest task
  OnResult on_result;                           ///< Task::on_result of the latest bucket
  std::vector<std::span<std::byte>> outputs;    ///< the memory of this rank's results
  std::vector<std::shared_ptr<void>> scratch;  ///< device memory that messages or kernels still use
  std::int64_t bytes_sent_before = 0;
  bool votes_on_device = false;
  bool is_zero = true;     ///< all of this rank's buckets so far were found to be zero
  std::vector<int> zeros;  ///< the vectors that the latest bucket's headers declare zero

  Result result;  ///< valid after the last task, if there is no error

  const std::shared_ptr<PromisedResult> outcome = std::make_shared<PromisedResult>();
};

/// One call by the user: an add(), the finish(), or both at once.
struct Task {
  std::shared_ptr<Request> request;
  collective::MessageKind message = collective::MessageKind::kFinish;
  collective::Bucket bucket = {};
  std::string refusal = {};  ///< a usage error; if set, only a header that reports it is sent
  bool finishes = false;     ///< the add() includes the finish()
  std::shared_ptr<const DeviceEvent> ready = {};  ///< signals that x is ready; null if it is
  std::uint64_t capture = 0;                      ///< Device::capture_of() the caller's stream
  OnResult on_result = nullptr;

  bool adds() const { return message == collective::MessageKind::kAdd; }
  /// Whether this is the request's last task, after which the outcome must be set.
  bool last() const { return !adds() || finishes || !refusal.empty(); }
};

/// A rank's announcement to the others before a task.
struct Declaration {
  collective::Header header;   ///< without rank, kind and the digest of the previous output
  std::exception_ptr refusal;  ///< why this rank cannot take part, as in the header; or null
};
Declaration declare(const Task& task, collective::MessageKind message, const Path& path);

/// Makes `mine` the announcement of several ranks, which have exchanged headers with the outcome
/// `inside`. It is a refusal if they disagree, or if `complete` throws.
Declaration declare_for_all(Declaration mine, const collective::Agreement& inside,
                            const std::function<void(collective::Header&)>& complete);

/// Builds the announcement of a whole voter, which each of its ranks sends to the other voters. It
/// carries the combined vote of these ranks, and is a refusal if they disagree.
/// @param members  the headers that the voter's ranks exchanged, with the outcome `inside`
Declaration declare_for_voter(Declaration mine, const std::vector<collective::Header>& members,
                              const collective::Agreement& inside);

}  // namespace byzccl
