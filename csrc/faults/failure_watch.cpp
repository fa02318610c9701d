// SPDX-License-Identifier: MIT
#include "csrc/faults/failure_watch.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <exception>
#include <utility>

#include "csrc/faults/faults.hpp"

namespace byzccl::collective {

using std::chrono::milliseconds;
using Doing = Waits::State::Doing;

milliseconds patience(milliseconds timeout) {
  return std::max(timeout / 10, std::min(timeout / 2, milliseconds(1000)));
}

namespace {

/// Every state has an answer: a single liar can have a silent rank named.
Presence presence_in(const Waits::State& state) {
  if (state.doing == Doing::kWaits) return Presence::kWaits;
  return state.stage == Stage::kMeeting ? Presence::kIdle : Presence::kHere;
}

}  // namespace

FailureWatch::FailureWatch(Transport& transport, const Waits& waits,
                           const CommunicatorOptions& options)
    : transport_(transport),
      waits_(waits),
      options_(options),
      pause_(look_pause(options.timeout)),
      thread_([this] { loop(); }) {}

void FailureWatch::stop() noexcept {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
    changed_.notify_all();
  }
  if (thread_.joinable()) thread_.join();
}

void FailureWatch::loop() {
  std::unique_lock lock(mutex_);
  while (!changed_.wait_for(lock, pause_, [&] { return stopping_; })) {
    lock.unlock();
    look(Clock::now());
    lock.lock();
  }
}

void FailureWatch::look(Deadline now) {
  // A process that was stopped has kept the others waiting, whatever its worker says now.
  if (now - looked_ > options_.timeout / 2) silent_until_ = now + options_.timeout / 2;
  looked_ = now;
  const Waits::State state = waits_.state();
  // A new state may be over in a moment, so skip this look. Never skip two in a row: a busy rank
  // must answer too, or it would pass for a stopped one.
  const bool is_new = now - state.since < pause_;
  if (!std::exchange(was_new_, is_new) && is_new) return;
  if (state.doing == Doing::kWaits && state.peer >= 0) warn(state, now);
  if (now >= silent_until_) respond(state, now);
}

void FailureWatch::warn(const Waits::State& state, Deadline now) {
  if (!options_.warn || now - state.since < patience(options_.timeout)) return;
  if (call_ != state.calls) warned_.clear();
  call_ = state.calls;
  if (!warned_.insert(state.peer).second) return;
  auto late = std::chrono::duration_cast<milliseconds>(now - state.since);
  if (late >= std::chrono::seconds(1)) late = std::chrono::floor<std::chrono::seconds>(late);
  try {
    options_.warn(concat("rank ", state.peer, " is ", in_words(late), " late (", state.call,
                         "); rank ", transport_.rank(), " gives it ", in_words(options_.timeout)));
  } catch (const std::exception&) {  // nobody hears it
  }
}

void FailureWatch::respond(const Waits::State& state, Deadline now) {
  const Presence presence = presence_in(state);
  const bool waits = presence == Presence::kWaits;
  const int awaited = waits && now - state.since >= options_.timeout / 2 ? state.peer : -1;
  // It takes back neither that it waits nor for which rank.
  if (answered_ == Presence::kWaits && !waits) return;
  if (answered_ == presence && (awaited < 0 || awaited_ >= 0)) return;
  if (store_is_lost_) return;
  const std::optional<bool> failed = look_for_failure(transport_);
  store_is_lost_ = !failed;
  if (!failed.value_or(false)) return;
  answer(transport_, presence, awaited);
  answered_ = presence;
  awaited_ = awaited;
}

}  // namespace byzccl::collective
