// SPDX-License-Identifier: MIT
// If the verdict blames nobody, but NCCL has reported a network error or two ranks have lost each
// other, all ranks reconnect. They stop if that happens twice in one exchange, or while they
// reconnect.
//
// On a device, the survivors create a new NCCL communicator. ncclCommShrink would not help: with
// NCCL_SHRINK_ABORT it reuses no connections, can return the old communicator's error, and waits
// for the device without a timeout.

#include "csrc/recovery/survival.hpp"

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <exception>
#include <iterator>
#include <string>
#include <string_view>
#include <utility>

#include "byzccl/pause.hpp"
#include "byzccl/recovery_errors.hpp"
#include "csrc/faults/fault_report.hpp"
#include "csrc/recovery/progress.hpp"

namespace byzccl::recovery {
namespace {

/// "ranks 2, 5 are lost"
std::string are_lost(const std::vector<int>& ranks, const Path& path) {
  return concat(list_ranks(path.job_ranks.of_each(ranks)), ranks.size() == 1 ? " is" : " are",
                " lost");
}

/// The error to throw if the rule needs more ranks than there are; otherwise null.
std::exception_ptr too_few_for(const Rule& rule, const Members& members, const Path& path) {
  try {
    plan(rule, static_cast<int>(members.voters().ranks.size()));
    return nullptr;
  } catch (const InvalidArgument& bound) {
    if (members.are_all()) return std::current_exception();
    const std::vector<int> lost = members.lost();
    return std::make_exception_ptr(
        QuorumLostError(concat(bound.what(), ": ", are_lost(lost, path)), lost));
  }
}

/// All ranks give the same answer, because they have the same verdict.
bool is_broken_connection(const TransportError& loss) {
  return loss.suspects().empty() &&
         std::string_view(loss.what()).starts_with(collective::kBrokenConnection);
}

constexpr std::chrono::milliseconds kLookPause{100};
/// The timeout for a rank's final write to the store, which may already be gone.
constexpr std::chrono::milliseconds kFinalWriteTimeout{1000};

/// Thrown when another rank has committed the exchange and shut down, so it will not reconnect.
class OthersEnded : public std::exception {};

}  // namespace

Report await_result(byzccl::Pending& pending, std::chrono::milliseconds patience) {
  try {
    return pending.report();
  } catch (const TransportError& loss) {
    const Deadline deadline = Clock::now() + patience;
    while (pending.in_use()) {
      if (Clock::now() > deadline) throw CudaError(loss.what());
      pause_for(std::chrono::milliseconds(1));
    }
    throw;
  }
}

Survival::Survival(std::unique_ptr<Survivors> survivors, const Members& all, int rank, int job_size,
                   const Path& path)
    : survivors_(std::move(survivors)),
      rank_(rank),
      size_(all.size),
      job_size_(job_size),
      path_(path),
      left_(all.ranks) {}

void Survival::end() noexcept {
  if (has_ended_.exchange(true)) return;
  try {
    const auto store = survivors_->store(kFinalWriteTimeout);
    write_end(*store, rank_, size_, settled_);
    std::vector<std::string> all;
    for (const int rank : left()) all.push_back(ended_key(rank));
    const bool nobody_waits = store->has(all);
    all.push_back(ended_after_key(settled_));
    if (nobody_waits) store->remove(all);
  } catch (const std::exception&) {  // the others wait for this rank and then blame it
  }
}

std::vector<int> Survival::waiting() const {
  const std::lock_guard lock(mutex_);
  return waiting_;
}

void Survival::take_in(std::vector<int> newcomers) {
  const std::lock_guard lock(mutex_);
  waiting_ = std::exchange(agreed_, std::move(newcomers));
}

std::vector<int> Survival::left() const {
  const std::lock_guard lock(mutex_);
  return left_;
}

void Survival::settle(const std::function<void(bool again)>& exchange, int begun) {
  const std::int64_t unsettled = survivors_->calls() - calls_settled_ - begun;
  bool again = false;
  bool has_result = false;
  while (true) {
    try {
      if (!has_result) exchange(again);
      has_result = true;
      ++calls_settled_;  // if the next call fails, both count as one call to refuse again
      take_in(survivors_->confirm(left()));
      break;
    } catch (const TransportError& loss) {
      if (go_on_without(loss, has_result)) break;
      refuse_again(unsettled);
      again = true;
      has_result = false;
    }
  }
  ++settled_;
  calls_settled_ = survivors_->calls();
}

/// Refuses `calls` calls. Ranks that are still in one of them get a MismatchError for it.
void Survival::refuse_again(std::int64_t calls) {
  calls_settled_ = survivors_->calls();
  for (; calls > 0; --calls) survivors_->refuse("the call had failed there before a rank was lost");
}

/// All ranks agree on the rule before they find that they are too few for it. That outcome is
/// committed like a result, so that all ranks throw the same error even after a further loss.
void Survival::settle(const Rule& rule, int begun,
                      const std::function<void(bool again)>& exchange) {
  tolerance_.add(rule);
  const std::size_t before = left().size();
  std::exception_ptr too_few;
  const auto unless_too_few = [&](bool again) {
    too_few = nullptr;
    try {
      exchange(again);
    } catch (const InvalidArgument&) {
      too_few = too_few_for(rule, members_of(left()), path_);
      if (!too_few) throw;
    }
  };
  settle(unless_too_few, begun);
  if (too_few) std::rethrow_exception(too_few);
  const Members left = members_of(this->left());
  if (left.ranks.size() == before || !rule.f || std::ssize(left.voters().lost()) <= *rule.f) return;
  // The verdict does not show whether the lost ranks crashed or were malicious.
  path_.warn({"too-many-lost",
              concat(are_lost(left.lost(), path_), ", more than ", to_text(rule),
                     " tolerates at a time. If they lied, ",
                     "what they sent before may have got through: go back to a checkpoint"),
              path_.job_ranks.of_each(left.lost())});
}

/// Reconnects the surviving ranks.
/// @return  whether this rank keeps its result; otherwise all ranks repeat the exchange
bool Survival::go_on_without(TransportError loss, bool has_result) {
  std::vector<int> left = this->left();
  std::vector<int> dropped;
  bool was_connected = true;
  while (true) {
    const std::vector<int>& lost = loss.suspects();
    // No other rank can carry a lost rank's part of the vectors, so its whole voter leaves.
    const auto voter_of = [&](int rank) { return rank / path_.ranks_per_voter; };
    for (const int suspect : lost) {
      std::erase_if(left, [&](int rank) { return voter_of(rank) == voter_of(suspect); });
    }
    const bool reconnects = std::exchange(was_connected, false) && is_broken_connection(loss);
    if ((lost.empty() && !reconnects) || loss.contested()) throw loss;
    if (reconnects) ++reconnections_;
    // After a network partition, at most one side may continue.
    if (2 * static_cast<int>(left.size()) <= job_size_) {
      throw QuorumLostError(concat("more than half of ", job_size_, " ranks must be left, got ",
                                   left.size(), ": ", loss.what()),
                            members_of(left).lost());
    }
    if (!std::ranges::contains(left, rank_)) {
      const char* const whom = path_.has_voters() ? "this rank's voter" : "this rank";
      throw TransportError(concat("the others go on without ", whom, ": ", loss.what()), lost);
    }
    try {
      const bool result_stands = meet(left, dropped, has_result);
      was_connected = true;
      // Only now do all ranks know the same step, so that all or none of them give up.
      const std::int64_t step = settled_ + (result_stands ? 1 : 0);
      if (reconnects && std::exchange(reconnected_at_, step) == step) {
        throw Error("the ranks had already reconnected once in this step");
      }
      compare_steps(left);
      warn_of_loss(left, result_stands, loss);
      return result_stands;
    } catch (const TransportError& error) {  // another rank was lost during the rendezvous
      loss = error;
      dropped.insert(dropped.end(), loss.suspects().begin(), loss.suspects().end());
    } catch (const OthersEnded&) {
      keep_result();
      return true;
    } catch (const CudaError&) {
      throw;
    } catch (const Error& error) {  // usually a failure of the store
      throw TransportError(concat(loss.what(), "; ", error.what()), loss.suspects());
    }
  }
}

/// @param dropped  the ranks that were lost in earlier rendezvous attempts
/// @throws TransportError  with the original rank numbers
/// @throws OthersEnded     if the result is kept because another rank has committed it and ended
bool Survival::meet(const std::vector<int>& left, const std::vector<int>& dropped,
                    bool has_result) {
  const Progress mine{settled_, has_result};
  const auto store = survivors_->store(path_.timeout);
  const Meeting meeting{left, reconnections_};
  write_progress(*store, meeting, rank_, mine);
  Deadline next_look{};
  Ends ends = Ends::kNone;
  const auto look = [&] {
    if (!has_result || Clock::now() < next_look) return;
    next_look = Clock::now() + kLookPause;
    ends = look_for_ends(*store, meeting, mine);
    if (ends == Ends::kAllHeard) throw OthersEnded();
  };
  try {
    const auto me = static_cast<int>(std::find(left.begin(), left.end(), rank_) - left.begin());
    const auto size = static_cast<int>(left.size());
    std::shared_ptr<Transport> transport =
        survivors_->connect({meeting.prefix(), me, size, look, tolerance_.f(path_, size),
                             path_.job_ranks.of_each(left)});
    std::vector<Progress> of_all = ends_after(*store, dropped, mine);
    std::ranges::copy(progress_of_all(*store, meeting, mine), std::back_inserter(of_all));
    const bool result_stands = stands(of_all, mine);
    survivors_->go_on(members_of(left), std::move(transport), settled_ + (result_stands ? 1 : 0));
    const std::lock_guard lock(mutex_);
    left_ = left;
    agreed_.clear();
    waiting_.clear();
    return result_stands;
  } catch (const TransportError& error) {
    if (ends == Ends::kSomeSilent) throw OthersEnded();
    throw members_of(left).for_callers(error);
  }
}

/// A malicious rank may have reported different progress to different ranks. The header of a short
/// exchange reveals that before any rank uses a result that others are about to recompute.
void Survival::compare_steps(const std::vector<int>& left) {
  try {
    survivors_->confirm(left);
  } catch (const MismatchError& error) {
    throw Error(concat("the ranks that are left disagree whether to repeat the step, so one of ",
                       "them has lied about its progress: ", error.what()));
  }
}

/// This rank will not reconnect. Its store entry keeps the others from repeating the exchange.
void Survival::keep_result() {
  take_in({});
  try {
    write_end(*survivors_->store(kFinalWriteTimeout), rank_, size_, settled_ + 1);
  } catch (const Error&) {  // without the store, the others cannot reconnect either
  }
}

void Survival::warn_of_loss(const std::vector<int>& left, bool result_stands,
                            const TransportError& loss) const {
  if (loss.suspects().empty()) {
    return path_.warn({"reconnected", concat("the ranks have reconnected",
                                             result_stands ? "" : ", and repeat this step", " (",
                                             loss.what(), ")")});
  }
  const std::vector<int> gone = members_of(left).lost();
  path_.warn({"ranks-lost",
              concat(are_lost(gone, path_), ": ", list_ranks(path_.job_ranks.of_each(left)),
                     " go on without ", gone.size() == 1 ? "it" : "them",
                     result_stands ? "" : ", and repeat this step", " (", loss.what(), ")"),
              path_.job_ranks.of_each(gone)});
}

}  // namespace byzccl::recovery
