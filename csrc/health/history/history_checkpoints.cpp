// SPDX-License-Identifier: MIT
// Judges a checkpoint by all runs: those that may have saved it, and those that have come after.

#include <algorithm>
#include <functional>

#include "csrc/health/history/history.hpp"

namespace byzccl::health {

const char* name_of(CheckpointStatus status) {
  if (status == CheckpointStatus::kClean) return "clean";
  return status == CheckpointStatus::kUnchecked ? "unchecked" : "may be damaged";
}

void History::reach(Run& run, std::int64_t step) {
  if (!run.first_step) find_parent(run, step, std::nullopt);
  run.last_step = std::max(run.last_step, step);
}

/// @param clean_time  that of the loaded state
void History::find_parent(Run& run, std::int64_t step, std::optional<double> clean_time) {
  std::vector<const Run*> earlier;
  for (const Run& each : runs_) {
    if (each.log == run.log && &each != &run && each.first_step.value_or(step) < step)
      earlier.push_back(&each);
  }
  const auto lacks_time = [&](const Run* each) {
    return !clean_time || !std::ranges::contains(each->clean_times, *clean_time);
  };
  const bool is_time_known = !std::ranges::all_of(earlier, lacks_time);
  if (is_time_known) std::erase_if(earlier, lacks_time);
  const auto has_reached = [&](const Run* each) {
    return step <= each->last_step + each->writer.unlogged;
  };
  const bool is_reached = std::ranges::any_of(earlier, has_reached);
  if (is_reached) std::erase_if(earlier, std::not_fn(has_reached));
  // Without a time to tell them apart, the newest is taken to have replaced the others' files.
  std::ranges::reverse(earlier);
  constexpr std::size_t kMostParents = 16;
  earlier.resize(std::min(earlier.size(), is_time_known ? kMostParents : 1));

  run.first_step = step;
  run.first_logged_step = run.first_logged_step.value_or(step);
  run.last_step = std::max(run.last_step, step);
  if (clean_time) run.clean_times.push_back(*clean_time);
  run.parents.clear();
  run.began_damaged = false;
  for (const Run* const parent : earlier) {
    const Judgement judgement = with_later_runs(*parent, parent->status_of_step(step));
    if (judgement.status != CheckpointStatus::kMayBeDamaged) continue;
    run.began_damaged = true;
    run.inherited_gap = judgement.gap;
  }
  for (const Run* const parent : earlier) run.parents.push_back(parent->index);
  // The entries about the checkpoint may be the missing ones.
  for (const Run& each : runs_) {
    if (step == 0 || each.log != run.log || &each == &run || each.gap.empty()) continue;
    const bool has_time =
        clean_time && !is_time_known && each.began <= *clean_time && *clean_time < each.until;
    if (has_time || (each.is_unknown && !is_reached && (!clean_time || is_time_known))) {
      run.began_damaged = true;
      run.inherited_gap = each.gap;
    }
  }
}

/// The first error of a device that `run` has confirmed may precede the loads of its process.
void History::void_checks_before_loads(const Run& run) {
  bool has_failed = false;
  for (std::size_t index = run.writer.first; index < run.index; ++index) {
    Run& earlier = runs_[index];
    if (earlier.writer.first != run.writer.first) continue;
    if (has_failed) earlier.failed_since = Run::Point();
    has_failed |= earlier.failed_since || !earlier.failures.empty();
    if (has_failed) earlier.fail_since_first_error();
  }
}

/// A restarted job need not have the same models, so a start in another log also ends a run. But a
/// process that adds a model may go on saving its damaged one.
double History::end_of(const Run& run) const {
  if (run.until != kNever || run.last_training == kLongAgo) return run.until;
  const bool is_damaged = run.failed_since || run.began_damaged;
  const auto ends_run = [&](const auto& start) {
    const Run& other = runs_[start.second];
    const std::string& process = run.writer.process;
    return other.log != run.log &&
           !(is_damaged && !process.empty() && other.writer.process == process);
  };
  const auto next = std::find_if(starts_.upper_bound(run.last_training), starts_.end(), ends_run);
  return next == starts_.end() ? kNever : next->first;
}

History::Judgement History::judge(double saved) const {
  std::optional<Judgement> worst;
  std::map<std::size_t, CheckpointStatus> by_log;
  bool is_seen = false;  // The program may save only one of its models.
  bool has_later_check = true;
  for (const Run& run : runs_) {
    if (saved < run.began || saved >= end_of(run)) continue;
    const std::optional<CheckpointStatus> own = run.status(saved);
    const auto [status, gap, is_shared, is_unseen] = with_later_runs(run, own);
    is_seen |= !run.writer.lacks_search;
    has_later_check &= own.has_value();
    // A model that was closed without a finding no longer changes. Without this, one that a job has
    // trained only at first would leave all later checkpoints unchecked.
    if (run.has_end && saved > run.last_training && status == CheckpointStatus::kUnchecked)
      continue;
    if (!worst) worst = {status};
    worst->status = std::max(worst->status, status);
    worst->is_shared |= by_log.try_emplace(run.log, status).first->second != status;
    if (!gap.empty()) worst->gap = gap;
  }
  // Nothing has read the model since, so damage would have left no entry.
  if (worst.value_or(Judgement()).status == CheckpointStatus::kUnchecked && !is_seen &&
      !has_later_check)
    return {.status = CheckpointStatus::kMayBeDamaged, .is_unseen = true};
  return worst.value_or(Judgement());
}

std::span<const Identity> History::identities(const std::filesystem::path& checkpoint) const {
  const auto found = identities_.find(base_name(checkpoint));
  return found == identities_.end() ? std::span<const Identity>() : found->second;
}

std::optional<double> History::recorded_until(double time) const {
  std::optional<double> last;
  for (const Run& run : runs_) {
    if (run.writer.has_saves && run.began <= time && time < end_of(run))
      last = std::max(last, std::optional(run.last_time));
  }
  return last;
}

bool History::has_restart(double after, double until) const {
  const auto is_between = [&](double time) { return after < time && time <= until; };
  const auto overlaps = [&](const Run::Span& x) {
    return x.from.time < until && after < x.to.time;
  };
  return std::ranges::any_of(runs_, [&](const Run& run) {
    return is_between(run.began) || std::ranges::any_of(run.abandoned, overlaps);
  });
}

/// @param own  what the run itself says about one of its checkpoints
History::Judgement History::with_later_runs(const Run& run,
                                            std::optional<CheckpointStatus> own) const {
  constexpr CheckpointStatus kDamaged = CheckpointStatus::kMayBeDamaged;
  if (own == CheckpointStatus::kClean) return {*own};
  if (own == kDamaged) return {*own, run.gap.empty() ? run.inherited_gap : run.gap};
  const CheckpointStatus next = by_next_check(run);
  if (next == kDamaged) return {next};
  const bool is_continued = !own && next == CheckpointStatus::kClean;
  std::set<std::size_t> heirs{run.index};
  for (std::size_t index = run.index + 1; index < runs_.size(); ++index) {
    const Run& later = runs_[index];
    if (later.log != run.log || (later.writer.id.empty() && !later.is_unknown)) continue;
    // The missing entries may tell of a run that has loaded the checkpoint, and has found damage.
    if (!is_continued && !later.gap.empty()) return {kDamaged, later.gap};
    const std::set<Machine>& confirmed = latest(later.writer.first).writer.confirmed;
    if (!is_continued && later.has_failed_at_once() && run.has_used_any(confirmed))
      return {kDamaged};
    // A run that fails at once may have loaded the damage, on whichever devices it runs.
    const auto has_passed_on = [&](std::size_t parent) {
      return heirs.contains(parent) &&
             runs_[parent].status_of_step(later.first_step.value_or(0)) != CheckpointStatus::kClean;
    };
    if (std::ranges::none_of(later.parents, has_passed_on)) continue;
    const bool is_device = later.clean || !confirmed.empty();
    if (later.has_failed_at_once() && (later.has_found_damage || !is_device)) return {kDamaged};
    if (!later.clean || !later.abandoned.empty()) heirs.insert(index);
  }
  return {is_continued ? CheckpointStatus::kClean : CheckpointStatus::kUnchecked};
}

/// Judges the steps after a run's last clean check, by the next check of its devices.
CheckpointStatus History::by_next_check(const Run& run) const {
  for (std::size_t index = run.index + 1; index < runs_.size(); ++index) {
    const Run& later = runs_[index];
    if (later.log != run.log) continue;
    const std::set<Machine>& devices = later.writer.devices->all;
    if (later.clean) {
      // A run that has resumed from an older checkpoint has not seen the newer values, and none can
      // see an error of the past.
      const std::int64_t step = later.first_step.value_or(0);
      const bool has_continued = later.parents == std::vector{run.index} && step > run.last_step &&
                                 (run.writer.id.empty() || step <= run.judged);
      const bool is_checked = has_continued && run.has_passed && !later.has_failed_at_once() &&
                              std::ranges::includes(devices, run.writer.devices->all);
      return is_checked ? CheckpointStatus::kClean : CheckpointStatus::kUnchecked;
    }
    const std::set<Machine>& confirmed = later.writer.confirmed;
    if (later.failed_since && run.has_used_any(confirmed.empty() ? devices : confirmed))
      return CheckpointStatus::kMayBeDamaged;
  }
  return CheckpointStatus::kUnchecked;
}

History History::after_fault() const {
  History worse = *this;
  for (const std::size_t current : current_runs()) {
    worse.void_checks_before_loads(worse.latest(current));
    worse.latest(current).fail_since_first_error();
  }
  return worse;
}

}  // namespace byzccl::health
