// SPDX-License-Identifier: MIT
#include "csrc/health/history/run.hpp"

#include <algorithm>

namespace byzccl::health {

void Run::add_step(std::int64_t step, double time) {
  constexpr std::size_t kRecentSteps = 32;
  has_trained = writer.has_steps = true;
  recent_steps.emplace_back(step + 1, time);
  if (recent_steps.size() > kRecentSteps) recent_steps.pop_front();
}

void Run::add_check(std::int64_t step, const Json& entry) {
  const Json& clean_step = logged::required(entry, "last_clean_step");
  const bool is_passed = logged::is_true(field(entry, "passed"));
  const Json* logged_time = logged::find(entry, "last_clean_time");
  const bool has_time = logged_time != nullptr && logged::is_true(*logged_time);
  if (logged_time == nullptr) {
    double& time = check_times[step] = kLongAgo;
    for (const auto& [next_step, ended] : recent_steps) {
      if (next_step == step) time = ended;
    }
  }
  if (has_time && (clean_times.empty() || clean_times.back() != logged::number(*logged_time)))
    clean_times.push_back(logged::number(*logged_time));
  has_trained = true;
  has_passed |= is_passed;
  clean.reset();
  if (has_passed && !clean_step.is_null() &&
      logged::integer(clean_step) >= first_step.value_or(0)) {
    Point point{.step = logged::integer(clean_step)};
    if (has_time) {
      point.time = logged::number(*logged_time);
    } else if (check_times.contains(point.step)) {
      point.time = check_times.at(point.step);
    }
    clean = point;
    const Json* updates = logged::find(entry, "last_clean_optimizer_step");
    clean_optimizer_step = updates == nullptr ? std::nullopt : logged::integer_if_any(*updates);
  }
  const Json* wrong_step = logged::find(entry, "wrong_collective_step");
  const bool has_wrong_data = wrong_step != nullptr && !wrong_step->is_null();
  const bool has_failed = !is_passed && !logged::is_true(field(entry, "inconclusive"));
  if (has_wrong_data || has_ended_damaged || has_failed) {
    fail(clean.value_or(Point()));
    failed_at = std::max(failed_at, step - 1);  // A second comparison may let this check pass.
  } else if (clean && (writer.id.empty() ? clean->step == step : clean->step > failed_at)) {
    recover(*clean);
  } else if (logged::is_true(field(entry, "unproven")) && step > failed_at) {
    recover({last_time, step});  // The job may never pass a check again.
  }
  if (is_passed && clean && !doubts.empty() && doubts.back().to.time == kNever &&
      clean->step > doubts.back().from.step)
    doubts.back().to = *clean;
}

void Run::add_doubt() {
  if (doubts.empty() || doubts.back().to.time != kNever)
    doubts.push_back({clean.value_or(Point()), {kNever, INT64_MAX}});
}

void Run::add_failure(const Json& entry) {
  fail(clean.value_or(Point()));
  has_found_damage |= field(entry, "event") != "verdict";
  failed_at = std::max(failed_at, logged::integer_if_any(field(entry, "step")).value_or(last_step));
  has_ended_damaged |= writer.id.empty() && logged::is_true(field(entry, "is_last"));
  // A verdict may void earlier checks, and the run may be killed before the next check says so.
  if (writer.id.empty() || !entry.contains("last_clean_step")) return;
  fail({logged::number_if_any(field(entry, "last_clean_time")).value_or(kLongAgo),
        logged::integer_if_any(field(entry, "last_clean_step")).value_or(-1)});
}

void Run::add_judgement(std::int64_t step, const Json& entry) {
  judged = step;
  if (logged::is_true(field(entry, "sound"))) recover({last_time, step - 1});
}

void Run::add_unknown_load() {
  const Point from = clean.value_or(Point());
  if (abandoned.empty() || abandoned.back().from.time != from.time) abandoned.push_back({from, {}});
  abandoned.back().to = {last_time, last_step + 1};
}

void Run::fail_since_first_error() {
  fail(clean.value_or(Point()));
  for (const Span& each : failures) fail(each.from);
}

void Run::lose_entries(const std::string& what) {
  if (gap.empty() || !failed_since) gap = what;
  fail(clean.value_or(Point()));
  failed_at = std::max(failed_at, last_step - 1);
  if (writer.has_device_errors) fail_since_first_error();
}

void Run::fail(Point since) {
  const Point before = failed_since.value_or(since);
  failed_since = {std::min(before.time, since.time), std::min(before.step, since.step)};
}

void Run::recover(Point at) {
  if (!failed_since) return;
  std::erase_if(failures, [&](const Span& each) {
    return each.from.time >= failed_since->time && each.to.time <= at.time;
  });
  failures.push_back({*failed_since, at});
  failed_since.reset();
}

std::optional<CheckpointStatus> Run::status(double saved) const {
  const auto covers = [&](const Span& x) { return x.from.time < saved && saved <= x.to.time; };
  if (began_damaged || std::ranges::any_of(failures, covers) ||
      (failed_since && saved > failed_since->time)) {
    return CheckpointStatus::kMayBeDamaged;
  }
  if (std::ranges::any_of(abandoned, covers) || std::ranges::any_of(doubts, covers))
    return CheckpointStatus::kUnchecked;
  if (saved <= failed_since.value_or(clean.value_or(Point())).time) return CheckpointStatus::kClean;
  return std::nullopt;
}

std::optional<CheckpointStatus> Run::status_of_step(std::int64_t step) const {
  if (began_damaged) return CheckpointStatus::kMayBeDamaged;
  const auto covers = [&](const Span& x) { return x.from.step < step && step <= x.to.step; };
  // Up to 0.8.0, only the steps after the last clean one have counted.
  if (!writer.id.empty() &&
      (std::ranges::any_of(failures, covers) || (failed_since && step > failed_since->step))) {
    return CheckpointStatus::kMayBeDamaged;
  }
  if (std::ranges::any_of(abandoned, covers) || std::ranges::any_of(doubts, covers))
    return CheckpointStatus::kUnchecked;
  if (clean && step <= clean->step) return CheckpointStatus::kClean;
  return failed_since ? std::optional(CheckpointStatus::kMayBeDamaged) : std::nullopt;
}

bool Run::has_failed_at_once() const {
  const auto is_early = [&](const Point& since) { return since.step < first_step.value_or(0); };
  return (failed_since && is_early(*failed_since)) ||
         std::ranges::any_of(failures, is_early, &Span::from);
}

bool Run::has_used_any(const std::set<Machine>& machines) const {
  return std::ranges::any_of(machines,
                             [&](const Machine& x) { return writer.devices->all.contains(x); });
}

}  // namespace byzccl::health
