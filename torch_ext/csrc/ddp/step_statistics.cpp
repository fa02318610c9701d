// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/step_statistics.hpp"

#include <c10/core/impl/VirtualGuardImpl.h>

#include <algorithm>
#include <chrono>
#include <ranges>
#include <string_view>
#include <utility>

#include "csrc/path/path.hpp"
#include "torch_ext/csrc/ddp/watch_schedule.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

/// The limit on steps that are kept for a watcher, in case it never fetches them.
constexpr std::int64_t kMaxKept = 128;
/// The limit on their reports, in case a step never ends.
constexpr std::size_t kMaxKeptReports = 65536;
/// Fewer voters cannot outvote a bad one.
constexpr int kLeastMajority = 3;
/// The limit on unread reports, in case a step never ends.
constexpr std::size_t kMaxUnreadReports = 1024;
/// A rank has read at most so many steps more than all ranks have.
constexpr std::int64_t kMostStepsAhead = WatchSchedule::kUnreadSteps + 1;
/// The interval between two polls for finished replays.
constexpr std::chrono::milliseconds kReplayPause{1};

}  // namespace

StepStatistics::StepStatistics(int ranks, Selections selections)
    : has_several_(selections == Selections::kSeveralPerStep) {
  const auto n = static_cast<std::size_t>(ranks);
  counts_.excluded.resize(n);
  counts_.broken.resize(n);
  counts_.altered.resize(n);
}

void StepStatistics::keep(StepReport step) {
  const std::lock_guard lock(mutex_);
  const Report& report = step.report;
  ++counts_.steps;
  if (step.begins_step) ++counts_.passes;
  step.step = counts_.passes - 1;
  for (const int rank : report.broken) ++counts_.broken.at(static_cast<std::size_t>(rank));
  // Coordinate-wise rules report no weights. A failed step uses no rank's vector, so it does not
  // count as an exclusion of any rank.
  if (!report.failed && !report.weights.empty()) {
    for (const int rank : report.participating) {
      counts_.excluded.at(rank) += report.weights.at(rank) == 0;
    }
    // After bucketing, the flags belong to buckets of ranks.
    if (std::ssize(report.reach) == report.n) {
      for (const int rank : report.flagged) ++counts_.altered.at(rank);
    }
  }
  counts_.unguarded += !report.failed && report.n >= kLeastMajority &&
                       std::ssize(report.participating) < kLeastMajority;
  counts_.above_ceiling.insert(report.above_ceiling.begin(), report.above_ceiling.end());
  counts_.wrong_sums += report.check.is_wrong();
  counts_.discarded_sums += report.check.discarded;
  if (report.check.is_wrong() || report.check.discarded) {
    counts_.last_failed_check = report.check;
    counts_.last_failed_step = step.step;
  }
  const bool report_may_have_failed =
      report.failed || !report.broken.empty() || report.check.finding == ResultFinding::kNotFinite;
  last_ = std::make_shared<StepReport>(std::move(step));
  if (report_may_have_failed) failures_.push_back(last_);
  // One rank alone may have read further than the others.
  while (!failures_.empty() && (failures_.front()->step < last_->step - kMostStepsAhead ||
                                failures_.size() > kMaxUnreadReports)) {
    failures_.pop_front();
  }
  if (for_monitor_) {
    for_monitor_->push_back(last_);
    // Only replays pile up. The monitor must still learn of a wrong sum that the model has got.
    const CheckedResult& oldest = for_monitor_->front()->report.check;
    if (std::ssize(*for_monitor_) > kMaxKept)
      for_monitor_->erase(for_monitor_->begin() + (oldest.is_wrong() && !oldest.discarded ? 1 : 0));
  }
  if (!watched_) return;
  kept_.push_back(last_);
  const std::int64_t oldest = kept_.front()->step;
  if (last_->step - oldest < kMaxKept && kept_.size() <= kMaxKeptReports) return;
  while (!kept_.empty() && kept_.front()->step == oldest) kept_.pop_front();
  if (followed_) has_fallen_behind_ = true;
}

void StepStatistics::add(StepReport step) {
  read();  // earlier steps come first
  const std::lock_guard in_order(reading_);
  keep(std::move(step));
  const std::lock_guard lock(mutex_);
  read_by_all_ = counts_.passes;
}

void StepStatistics::add_unread(UnreadReduction reduction) {
  const std::lock_guard in_order(reading_);
  {
    const std::lock_guard lock(mutex_);
    if (followed_ && is_capturing(*followed_)) return replays_.add(std::move(reduction));
    unread_.push_back(std::move(reduction));
  }
  while (has_too_many_unread()) read_next();
  const std::lock_guard lock(mutex_);
  // One rank alone may have requested the newest reports.
  read_by_all_ = counts_.passes + std::ranges::count_if(unread_, &UnreadReduction::begins_step) -
                 WatchSchedule::kUnreadSteps;
}

bool StepStatistics::has_too_many_unread() const {
  const std::lock_guard lock(mutex_);
  if (unread_.empty()) return false;
  const auto later_steps =
      std::count_if(unread_.begin() + 1, unread_.end(),
                    [](const UnreadReduction& each) { return each.begins_step; });
  return later_steps >= WatchSchedule::kUnreadSteps + (has_several_ ? 1 : 0) ||
         unread_.size() > kMaxUnreadReports;
}

bool StepStatistics::is_next_done() const {
  const std::lock_guard lock(mutex_);
  return !unread_.empty() && unread_.front().pending.done();
}

/// Whether the oldest unread report belongs to a step that steps() returns on all ranks.
bool StepStatistics::is_next_due() const {
  const std::lock_guard lock(mutex_);
  if (unread_.empty() || followed_) return false;
  return counts_.passes - (unread_.front().begins_step ? 0 : 1) < read_by_all_;
}

/// Waits for the oldest unread report. Returns false if there is none.
bool StepStatistics::read_next() {
  std::unique_lock lock(mutex_);
  if (unread_.empty()) return false;
  UnreadReduction next = std::move(unread_.front());
  unread_.pop_front();
  // The rest of the step is read next. The thread that follows replays must not wait for it.
  std::vector<Pending> of_step{next.pending};
  for (const UnreadReduction& later : unread_) {
    if (!next.begins_step || later.begins_step || followed_) break;
    of_step.push_back(later.pending);
  }
  lock.unlock();
  if (of_step.size() > 1) Pending::prefetch_reports(of_step);
  StepReport step = next.record_of(next.pending.report());
  keep_replays_before(step.report.step);
  keep(std::move(step));
  return true;
}

void StepStatistics::read() {
  wait_for_replays();
  const std::lock_guard reading(reading_);
  while (read_next()) {
  }
  read_ready();
}

/// The device runs calls and replays in order, so all that precede a fetched replay are ready too.
void StepStatistics::read_ready() {
  fetch_replays();
  const std::int64_t end = replays_.end();
  while (is_next_done()) read_next();
  if (end > 0) keep_replays_before(end);
}

void StepStatistics::fetch_replays() {
  try {
    if (!replays_.fetch()) has_fallen_behind_ = true;
  } catch (const std::exception&) {
    note_error();
  }
}

void StepStatistics::keep_replays_before(std::int64_t step) {
  fetch_replays();
  for (StepReport& replay : replays_.take_before(step)) keep(std::move(replay));
}

/// Nothing tells the host on which streams graphs were launched, so this waits for the device.
void StepStatistics::wait_for_replays() {
  std::unique_lock lock(mutex_);
  if (!followed_ || followed_->is_cpu() || late_error_) return;
  const at::Device device = *followed_;
  lock.unlock();
  try {
    if (!is_capturing(device))
      c10::impl::VirtualGuardImpl(device.type()).synchronizeDevice(device.index());
  } catch (const std::exception& error) {
    // Another thread's capture makes the wait fail too, and later replays must still be followed.
    if (!std::string_view(error.what()).contains("captur")) note_error();
  }
}

void StepStatistics::follow_replays(const std::shared_ptr<Communicator>& communicator) {
  const std::lock_guard lock(mutex_);
  if (std::exchange(followed_, communicator->device())) return;
  thread_ = std::jthread([this, device = communicator->device(), open = std::weak_ptr(communicator),
                          options = communicator->options(),
                          has_warned = false](const std::stop_token& stop) mutable {
    while (!stop.stop_requested() && !late_error()) {
      std::this_thread::sleep_for(kReplayPause);
      if (open.expired()) return;  // At exit, communicators are closed before CUDA shuts down.
      try {
        // Otherwise CUDA would create a context on the first device for this thread.
        c10::impl::VirtualGuardImpl(device.type()).setDevice(device);
        const std::lock_guard reading(reading_);
        read_ready();
      } catch (const std::exception&) {
        note_error();
      }
      if (!has_fallen_behind_ || std::exchange(has_warned, true)) continue;
      try {
        give_warning(options,
                     {"replays-missed",
                      "the host has fallen behind the replays of a CUDA graph, so the counts and "
                      "the watch may miss some steps; the rule has guarded all of them"});
      } catch (const std::exception&) {  // CommunicatorOptions::warn says that these are ignored.
      }
    }
  });
}

void StepStatistics::note_error() {
  const std::lock_guard lock(mutex_);
  if (!late_error_) late_error_ = std::current_exception();
}

std::exception_ptr StepStatistics::late_error() const {
  const std::lock_guard lock(mutex_);
  return late_error_;
}

StepStatistics::Step StepStatistics::last() {
  read();
  const std::lock_guard lock(mutex_);
  return last_;
}

StepCounts StepStatistics::counts() {
  read();
  return counts_so_far();
}

StepCounts StepStatistics::counts_so_far() const {
  const std::lock_guard lock(mutex_);
  return counts_;
}

void StepStatistics::read_due() {
  if (!is_next_due()) return;
  const std::lock_guard reading(reading_);
  while (is_next_due()) read_next();
}

std::vector<StepStatistics::Step> StepStatistics::latest_failures() {
  read_due();
  const std::lock_guard lock(mutex_);
  const auto is_latest = [&](const Step& each) { return each->step == read_by_all_ - 1; };
  return failures_ | std::views::filter(is_latest) | std::ranges::to<std::vector>();
}

void StepStatistics::watch(bool on) {
  const std::lock_guard lock(mutex_);
  watched_ = on;
  kept_.clear();
}

/// Among replays, only the first report of the next step shows that a step has no further ones.
std::int64_t StepStatistics::end_of_steps(bool all) const {
  if (all) return counts_.passes;
  return followed_ ? counts_.passes - (has_several_ ? 1 : 0) : read_by_all_;
}

std::vector<StepStatistics::Step> StepStatistics::steps(std::int64_t first, bool all) {
  if (all) read();
  read_due();
  const std::lock_guard lock(mutex_);
  const std::int64_t end = end_of_steps(all);
  while (!kept_.empty() && kept_.front()->step < first) kept_.pop_front();
  std::vector<Step> steps;
  for (const Step& step : kept_) {
    if (step->step < end) steps.push_back(step);
  }
  return steps;
}

void StepStatistics::keep_steps_for_monitor() {
  const std::lock_guard lock(mutex_);
  for_monitor_.emplace();
}

std::pair<std::vector<StepStatistics::Step>, std::int64_t> StepStatistics::take_steps_for_monitor(
    bool all) {
  if (all) read();
  read_due();
  const std::lock_guard lock(mutex_);
  std::deque<Step>& waiting = for_monitor_.value();
  std::vector<Step> steps;
  for (; !waiting.empty() && waiting.front()->step < end_of_steps(all); waiting.pop_front())
    steps.push_back(waiting.front());
  return {std::move(steps),
          counts_.passes + std::ranges::count_if(unread_, &UnreadReduction::begins_step)};
}

void StepStatistics::load(StepCounts counts) {
  wait_for_replays();
  const std::lock_guard reading(reading_);
  fetch_replays();
  replays_.take_before(replays_.end());
  const std::lock_guard lock(mutex_);
  unread_.clear();
  kept_.clear();
  if (for_monitor_) for_monitor_->clear();
  failures_.clear();
  counts_ = std::move(counts);
  // Counts that were saved by earlier releases lack these.
  counts_.altered.resize(counts_.excluded.size());
  if (!has_several_) counts_.passes = counts_.steps;
  read_by_all_ = counts_.passes;
}

std::size_t StepStatistics::unread() const {
  const std::lock_guard lock(mutex_);
  return unread_.size();
}

}  // namespace byzccl::torch
