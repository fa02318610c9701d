// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/stalls.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/error.hpp>
#include <utility>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

constexpr std::int64_t kStepsUntilStallIsRead = 2;
/// A weight with a flipped exponent bit may give all ranks finite gradients beyond this.
constexpr double kHugeNorm = 1e18;

/// The reductions show a stall to all ranks at once.
bool shows_stall(const Monitor& monitor, const Step& step, const Stalls::Loop& loop) {
  const bool has_subgroups = monitor.ranks().subgroups > 1;
  const auto is_zero = [&](const Report* report) {
    if (has_subgroups)  // Only the check of a sum is the same on all ranks.
      return report->check.finding == ResultFinding::kCorrect && report->check.terms == 0;
    return !report->zeros.empty() && report->zeros.size() == report->participating.size();
  };
  if (step.has_failed(has_subgroups)) return true;
  if (2 * std::ranges::count_if(step.reports, is_zero) > std::ssize(step.reports)) return true;
  return loop.has_non_finite && loop.has_non_finite();
}

bool is_huge(const Monitor& monitor, const Step& step) {
  return std::ranges::any_of(step.reports, [&](const Report* report) {
    return report->check.terms > kHugeNorm ||
           (monitor.ranks().subgroups == 1 && report->typical_reach > kHugeNorm * kHugeNorm);
  });
}

std::optional<Damage> grave_damage(const Stalls::Loop& loop) {
  std::optional<Damage> damage = loop.search();
  if (damage && !damage->is_grave()) damage.reset();
  return damage;
}

/// Returns the rank whose answer has reached the store first, unless that has found nothing.
std::optional<std::pair<int, Damage>> first_damage(const Monitor& monitor, const std::string& key,
                                                   const std::optional<Damage>& own) {
  const Json answer = own ? Json::array({monitor.ranks().own, *own}) : Json();
  const Json first = parse_json(monitor.reporter().first_in_store(key, json_text(answer)));
  if (first.is_null()) return std::nullopt;
  return std::pair(first.at(0).get<int>(), first.at(1).get<Damage>());
}

}  // namespace

Findings Stalls::after_step(const Monitor& monitor, const Step& step, const Loop& loop) {
  // The first search shows which values are intended.
  if (monitor.settings().verify_every == 0 && !std::exchange(has_baseline_, true)) loop.search();
  was_huge_ = was_huge_ || is_huge(monitor, step);
  if (looked_at_ == step.number - kStepsUntilStallIsRead)
    return conclude(monitor, step.number, loop);
  if (step.number % kPeriod == kPeriod - 1) was_stalled_ = shows_stall(monitor, step, loop);
  if (step.number % kPeriod != 0) return {};
  const bool lasts = loop.is_stalled_alone ? loop.is_stalled_alone()
                                           : was_stalled_ && shows_stall(monitor, step, loop);
  // One huge update is enough, because the next gradients may be ordinary ones of a ruined model.
  periods_ = std::exchange(was_huge_, false) || lasts ? periods_ + 1 : 0;
  if (std::has_single_bit(periods_) && monitor.record().damage().empty()) {
    looked_at_ = step.number;
    own_ = grave_damage(loop);
    if (own_) first_damage(monitor, key(monitor), own_);
  }
  return {};
}

Findings Stalls::look_now(const Monitor& monitor, std::int64_t step, const Loop& loop,
                          bool is_final) {
  if (!is_final) own_ = grave_damage(loop);
  if (!own_ && !is_final) return {};
  const auto first = first_damage(monitor, concat("skips/", step), own_);
  if (!first) return {};
  const auto& [rank, damage] = *first;
  if (!is_final) return warn(monitor, step, rank, damage);
  const Notice notice = damage.notice(step, monitor.ranks().name({rank}));
  return {Damaged{.step = step, .notice = notice, .source = kFiniteValues}};
}

std::string Stalls::key(const Monitor& monitor) const {
  return concat("stall/", monitor.record().resumptions(), "/", *looked_at_);
}

Findings Stalls::conclude(const Monitor& monitor, std::int64_t step, const Loop& loop) {
  const std::string topic = key(monitor);
  const auto first = first_damage(monitor, topic, own_);
  if (!first) return {};
  // Only a comparison shows whether enough replicas are intact.
  if (loop.check_now && loop.check_now()) return {};
  const auto& [rank, damage] = *first;
  if (loop.have_all_looked && !loop.have_all_looked(topic))
    return warn(monitor, step, rank, damage);
  const Notice notice = damage.notice(step, monitor.ranks().name({rank}));
  return {Damaged{.step = step, .notice = notice, .source = kFiniteValues}};
}

Findings Stalls::warn(const Monitor& monitor, std::int64_t step, int rank, const Damage& damage) {
  if (rank != monitor.ranks().own || std::exchange(has_warned_, true)) return {};
  Notice notice = damage.notice(step, monitor.ranks().name({rank}));
  notice.is_local = true;
  return {notice};
}

}  // namespace byzccl::health
