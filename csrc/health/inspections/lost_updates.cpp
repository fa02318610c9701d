// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/lost_updates.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>
#include <utility>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// If no end of an update is seen, so many steps in a row without a gradient count as a lost one.
constexpr std::int64_t kMostPassesOfUpdate = 256;
/// The warning, which stops nothing, takes so many of those steps for an update.
constexpr std::int64_t kAssumedPassesOfUpdate = 10;
/// The ends are taken within a few steps, unless the watch is closed.
constexpr std::size_t kMostUnreadEnds = 256;

/// Whether no value of the result is of use. Other subgroups see only its sum.
bool is_useless_result(const Report& report, bool has_subgroups) {
  if (report.check.discarded) return true;
  if (!report.enforced || !has_failed_closed(report, has_subgroups)) return false;
  const auto has_failed = [](const BucketReport& each) { return std::isinf(each.typical_reach); };
  return has_subgroups || std::ranges::all_of(report.buckets, has_failed);
}

/// One wrong sum is enough, whereas NaN in only some reductions belongs to the program.
bool has_no_gradient(const Step& step, bool has_subgroups) {
  const auto is_wrong = [](const Report* x) { return x->check.discarded && x->check.is_wrong(); };
  const auto is_useless = [&](const Report* x) { return is_useless_result(*x, has_subgroups); };
  if (std::ranges::any_of(step.reports, is_wrong)) return true;
  return !step.reports.empty() && std::ranges::all_of(step.reports, is_useless);
}

}  // namespace

void LostUpdates::Run::add(const Update& update, bool was_skipped) {
  if (!was_skipped && update.empty_steps < update.steps) {
    updates = applied = non_finite_steps = 0;
    if (!update.has_non_finite || has_learned) {
      has_learned = true;
      long_run = kLongRun;
    }
    return;
  }
  if (!was_skipped && applied++ == 0) first = update.first;
  ++updates;
  non_finite_steps = update.has_non_finite ? non_finite_steps + update.steps : 0;
}

/// An update whose end was not seen may have stood for many, so its steps count too.
bool LostUpdates::Run::takes_warning(bool is_seen) {
  const std::int64_t count = is_seen ? updates : non_finite_steps / kAssumedPassesOfUpdate;
  const bool is_long = std::min(count, non_finite_steps) >= long_run;
  if (is_long) long_run *= 10;
  return is_long;
}

void LostUpdates::note_end(std::int64_t next_step, bool was_skipped) {
  if (ends_.size() == kMostUnreadEnds) ends_.pop_front();
  ends_.push_back({next_step, was_skipped});
}

Findings LostUpdates::after_step(const Monitor& monitor, const Step& step, const Seen& seen) {
  const std::int64_t number_in_checks = step.number - seen.replays;
  if (seen.own_run == 0 && seen.replays > 0) before_own_run_ = number_in_checks;
  const bool is_allowed = monitor.allows_damage(step.number);
  allowed_own_run_ = is_allowed ? seen.own_run : std::min(allowed_own_run_, seen.own_run);
  if (is_allowed) run_.applied = 0;
  if (!first_ && seen.own_run - allowed_own_run_ >= kMostLost) {
    const std::int64_t steps = std::max<std::int64_t>(seen.reductions_per_update(), 1);
    first_ = std::max(before_own_run_, number_in_checks + 1 - seen.own_run * steps);
  }
  Findings found;
  // Whether later ends have arrived depends on when a rank processes this step.
  for (; !ends_.empty() && ends_.front().next_step <= step.number; ends_.pop_front())
    end_update(step.number, ends_.front().was_skipped, /*is_seen=*/true, found);
  const bool has_subgroups = monitor.ranks().subgroups > 1;
  was_non_finite_ = step.has_failed(has_subgroups) || seen.is_non_finite;
  if (!update_) update_ = Update{number_in_checks};
  const std::int64_t steps = ++update_->steps;
  if (has_no_gradient(step, has_subgroups)) ++update_->empty_steps;
  update_->has_non_finite |= was_non_finite_;
  if (steps >= kMostPassesOfUpdate && steps > seen.reductions_per_update())
    end_update(step.number, /*was_skipped=*/false, /*is_seen=*/false, found);
  return found;
}

void LostUpdates::end_update(std::int64_t step, bool was_skipped, bool is_seen, Findings& out) {
  const std::optional<Update> update = std::exchange(update_, std::nullopt);
  if (!update) return;
  run_.add(*update, was_skipped);
  if (run_.takes_warning(is_seen))
    out.emplace_back(Notice{"non-finite-steps", step, {{"count", run_.non_finite_steps}}});
  if (run_.applied < kMostLost) return;
  for (Finding& each : give_up(step, run_.first)) out.push_back(std::move(each));
}

Findings LostUpdates::give_up(std::int64_t step, std::int64_t first) {
  if (std::exchange(is_damaged_, true)) return {};
  first_ = first;
  return {Revoked{first + 1}, Damaged{step, {"updates-lost", step, {{"count", kMostLost}}}}};
}

void LostUpdates::after_load() {
  run_.updates = run_.applied = run_.non_finite_steps = 0;
  update_.reset();
  first_.reset();
  before_own_run_ = 0;
  is_damaged_ = false;
  ends_.clear();
}

LostUpdates::Loss LostUpdates::merge(const ByRank<Loss>& reports) {
  Loss earliest;
  for (const auto& [rank, own] : reports) {
    if (own->first && (!earliest.first || own->first < earliest.first)) earliest = *own;
  }
  return earliest;
}

Findings LostUpdates::judge(std::int64_t step, const Loss& merged) {
  if (merged.first) return give_up(step, *merged.first);
  return is_damaged_ ? Findings() : Findings{Passed{step}};
}

}  // namespace byzccl::health
