// SPDX-License-Identifier: MIT
#include "csrc/faults/failure_watch.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <exception>
#include <numeric>
#include <utility>
#include <vector>

#include "csrc/faults/faults.hpp"
#include "csrc/faults/large_groups.hpp"

namespace byzccl::collective {

using std::chrono::milliseconds;
using Doing = Waits::State::Doing;

milliseconds patience(milliseconds timeout) {
  return std::max(timeout / 10, std::min(timeout / 2, milliseconds(1000)));
}

namespace {

/// The rank that the worker has waited for longest in this call, or -1 if there is none.
int slowest_peer(std::vector<double> seconds, const Waits::State& state, Deadline now) {
  if (state.doing == Doing::kWaits && state.peer >= 0) {
    const std::chrono::duration<double> so_far = now - state.since;
    seconds[static_cast<std::size_t>(state.peer)] += so_far.count();
  }
  const auto longest = std::max_element(seconds.begin(), seconds.end());
  return *longest > 0 ? static_cast<int>(longest - seconds.begin()) : -1;
}

}  // namespace

FailureWatch::FailureWatch(Transport& transport, const Waits& waits, const Path& path)
    : transport_(transport),
      waits_(waits),
      path_(path),
      pause_(poll_interval(path.timeout)),
      thread_([this] { loop(); }) {}

void FailureWatch::stop() noexcept {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    changed_.notify_all();
  }
  if (thread_.joinable()) thread_.join();
}

bool FailureWatch::has_waited_long() {
  const Deadline now = Clock::now();
  if (was_stopped(now)) return false;
  const std::vector<double> seconds = waits_.seconds();
  const std::chrono::duration<double> all(std::accumulate(seconds.begin(), seconds.end(), 0.0));
  const std::lock_guard lock(mutex_);
  return all >= path_.timeout / 4 && now >= late_until_;
}

bool FailureWatch::admits_being_behind() {
  const std::lock_guard lock(mutex_);
  if (!admits_) admits_ = Clock::now() < behind_until_;
  return *admits_;
}

std::optional<TransportError> FailureWatch::verdict_while_stopped() {
  was_stopped(Clock::now());
  std::unique_lock lock(mutex_);
  const int stops = stops_;
  if (stops == harmless_stops_ || has_answered_) return std::nullopt;
  lock.unlock();
  // While the others are still agreeing on a verdict, they may yet blame this rank's silence.
  if (somebody_failed(transport_)) return verdict_against(transport_);
  lock.lock();
  harmless_stops_ = std::max(harmless_stops_, stops);
  return std::nullopt;
}

/// Whether the process was recently suspended. If so, it has kept the others waiting, whatever its
/// worker reports now. When it resumes, either thread may be the first to notice.
bool FailureWatch::was_stopped(Deadline now) {
  const std::lock_guard lock(mutex_);
  if (now - polled_ > path_.timeout / 2) silent_until_ = now + path_.timeout / 2;
  if (now - polled_ > time_to_answer(path_.timeout)) ++stops_;
  polled_ = now;
  return now < silent_until_;
}

void FailureWatch::loop() {
  std::unique_lock lock(mutex_);
  while (!changed_.wait_for(lock, pause_, [&] { return stopping_; })) {
    lock.unlock();
    poll(Clock::now());
    lock.lock();
  }
}

void FailureWatch::poll(Deadline now) {
  const bool is_silent = was_stopped(now);
  const Waits::State state = waits_.state();
  const bool is_late = state.doing != Doing::kWaits && now - state.since > path_.timeout / 2;
  if (is_late) {
    const std::lock_guard lock(mutex_);
    late_until_ = now + path_.timeout / 2;
    // Only here is the time conclusive, because a worker that waits does not poll its device.
    if (now - state.device_kept_up.value_or(now) > path_.timeout / 2) behind_until_ = late_until_;
  }
  // A new state may end in a moment, so skip this poll. Never skip two in a row: a busy rank must
  // answer too, or it would be mistaken for a suspended one.
  const bool is_new = now - state.since < pause_;
  if (!std::exchange(was_new_, is_new) && is_new) return;
  if (state.doing == Doing::kWaits && state.peer >= 0) warn(state, now);
  // A worker that hangs in a transport or a device is treated as suspended. On a device, no message
  // shows which rank is late, so only its silence can identify it.
  const bool hangs = is_late && (state.doing == Doing::kPosts || state.stage == Stage::kLeaving ||
                                 state.stage == Stage::kBetweenBuckets);
  if (!is_silent && !hangs) respond(state, now);
}

void FailureWatch::warn(const Waits::State& state, Deadline now) {
  if (now - state.since < patience(path_.timeout)) return;
  if (call_ != state.calls) warned_.clear();
  call_ = state.calls;
  if (!warned_.insert(state.peer).second) return;
  auto late = std::chrono::duration_cast<milliseconds>(now - state.since);
  if (late >= std::chrono::seconds(1)) late = std::chrono::floor<std::chrono::seconds>(late);
  // A rank of another voter may itself be waiting for one that this rank does not talk to.
  const int size = path_.ranks_per_vector();
  const int beside_peer = state.peer / size * size + (state.peer + 1) % size;
  const bool of_other_voter = state.peer / size != transport_.rank() / size &&
                              (path_.has_voters() || !transport_.control().reaches(beside_peer));
  const char* other = of_other_voter ? " or another rank of its voter" : "";
  if (path_.has_subgroups()) other = " or a rank that it waits for";
  path_.warn({"late-rank",
              concat("rank ", path_.job_ranks.of(state.peer), other, " is ", in_words(late),
                     " late (", state.call, "); rank ", path_.job_ranks.of(transport_.rank()),
                     " gives it ", in_words(path_.timeout)),
              {path_.job_ranks.of(state.peer)}});
}

void FailureWatch::respond(const Waits::State& state, Deadline now) {
  const Answer before = answered_.value_or(Answer{});
  const bool waits_now = state.doing == Doing::kWaits;
  const auto awaited_for = [&](milliseconds time) {
    return waits_now && now - state.since >= time ? state.peer : -1;
  };
  // The rank never retracts that it has waited, or for whom: that explains its own lateness.
  const bool waits = waits_now || before.presence == Presence::kWaits || has_waited_long() ||
                     state.saw_stall > now - path_.timeout / 2;
  Answer own{.presence = waits ? Presence::kWaits : Presence::kHere,
             .awaited = before.awaited >= 0 ? before.awaited : awaited_for(path_.timeout / 2),
             .slowest = before.slowest,
             .stuck_on = awaited_for(time_to_be_stuck(path_.timeout)),
             .is_behind = before.is_behind};
  if (own == answered_ || now < store_retry_) return;
  const std::optional<bool> failed = look_for_failure(transport_);
  // A store may come back, but c10d logs every query that fails.
  store_backoff_ = failed ? milliseconds(0) : std::max(2 * store_backoff_, patience(path_.timeout));
  store_retry_ = now + store_backoff_;
  if (const int n = transport_.size();
      failed == false && is_large_group(n) && !path_.is_checked()) {
    store_retry_ += polling_pause(n);
  }
  // The process may also be suspended in the middle of this poll.
  if (!failed || verdict_while_stopped() || !*failed || was_stopped(Clock::now())) return;
  own.slowest = slowest_peer(waits_.seconds(), state, now);
  own.is_behind = admits_being_behind();
  answered_ = own;
  said_ = answer(transport_, own, said_);
  if (verdict_while_stopped()) return withdraw_answer(transport_);  // answered too late
  const std::lock_guard lock(mutex_);
  has_answered_ = true;
}

}  // namespace byzccl::collective
