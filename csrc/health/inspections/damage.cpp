// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/damage.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>
#include <cstddef>
#include <functional>
#include <limits>
#include <tuple>
#include <utility>

#include "csrc/health/inspections/replica_findings.hpp"
#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

/// ZeRO-3's parameters are empty, so nothing can be read until its optimizer has stepped. A job may
/// accumulate so many gradients before that.
constexpr std::int64_t kStepsUntilFirstUpdate = 256;

/// Damage to other tensors must not hide that to trained ones, because only that stops a job.
std::tuple<bool, bool, Damage::Place> gravity_of(const Damage& damage) {
  const bool is_mask = damage.place == Damage::Place::kMask;
  return {damage.is_trained && !is_mask, damage.is_of_copy && !is_mask, damage.place};
}

std::optional<Damage> gravest_damage(const std::vector<Damage>& damages) {
  if (damages.empty()) return std::nullopt;
  return *std::ranges::max_element(damages, {}, gravity_of);
}

/// `count` tensors are damaged in all.
std::optional<Damage> summary_of_damage(const std::vector<Damage>& damages, std::size_t count) {
  std::optional<Damage> worst = gravest_damage(damages);
  if (worst && count > 1) worst->tensors += concat(" and ", count - 1, " more tensors");
  return worst;
}

std::optional<Damage> damage_in_report(const ValueSearch::Report& report,
                                       const std::set<Extreme>& masks) {
  std::vector<Damage> damages;
  for (const ValueSearch::Doubt& doubt : report.doubts) {
    Damage damage = doubt.damage;
    if (masks.contains(doubt.extreme)) {
      if (damage.size != 0) continue;
      damage.place = Damage::Place::kMask;
    }
    damages.push_back(std::move(damage));
  }
  const std::size_t count = report.count + damages.size();
  if (report.worst) damages.insert(damages.begin(), *report.worst);
  return summary_of_damage(damages, count);
}

bool is_failing(const Monitor& monitor) {
  return std::ranges::contains(monitor.record().failing(), kFiniteValues);
}

/// Each group of experts has a source of its own.
bool have_replicas_failed(const Monitor& monitor) {
  return std::ranges::any_of(monitor.record().failing(),
                             [](const std::string& each) { return each.starts_with(kReplicas); });
}

bool is_proof(const std::string& prospect) { return prospect != "untrained" && prospect != "mask"; }

struct ProspectOfDamage {
  std::string name;           // the case of the message
  std::int64_t patience = 0;  // the steps within which the damage may still go
};

ProspectOfDamage prospect_of(const Monitor& monitor, const Damage& damage,
                             const std::vector<int>& ranks, bool repairs) {
  const int size = monitor.ranks().size();
  const int width = monitor.ranks().per_row;
  constexpr std::int64_t kForEver = std::numeric_limits<std::int64_t>::max();
  if (damage.place == Damage::Place::kMask) return {"mask", kForEver};
  if (!damage.can_last(monitor)) return {"untrained", kForEver};
  // Damaged state shows in its parameter, and so gets a repair, by the next check.
  const std::int64_t until_repair =
      monitor.settings().verify_every + monitor.checks().longest_delay() + kStepsUntilRepair;
  if (damage.place == Damage::Place::kBuffer && std::ssize(ranks) < size)
    return {"buffer", repairs && have_replicas_failed(monitor) ? until_repair : 1};
  std::set<int> rows;
  for (const int rank : ranks) rows.insert(rank / width);
  const bool is_minority = 2 * std::ssize(rows) < size / width;
  if (damage.place != Damage::Place::kTrained || !is_minority || !repairs) return {"lasting", 0};
  return {"replica", until_repair};
}

}  // namespace

Notice Damage::notice(std::int64_t step, const std::string& who,
                      const std::string& prospect) const {
  return {.code = size != 0 ? "parameter-jumped" : "non-finite-model",
          .step = step,
          .values = {{"who", who}, {"tensors", tensors}, {"size", size}, {"case", prospect}},
          .fields = joined(failure_fields(is_proof(prospect)),
                           {{"may_heal", prospect == "replica" || prospect == "buffer"}})};
}

bool Damage::can_last(const Monitor& monitor) const {
  const bool has_copied_damage = is_of_copy && monitor.record().has_had_error();
  return is_trained || has_copied_damage || monitor.settings().counts_unproven_damage();
}

void Damage::report_last(Monitor& monitor, std::int64_t step) const {
  const Ranks& ranks = monitor.ranks();
  if (!is_ruin(ranks.speaks())) return;
  const bool lasts = can_last(monitor);
  monitor.verdicts().take_last_damage(
      kFiniteValues, notice(step, ranks.name({ranks.own}), lasts ? "lasting" : "untrained"), lasts);
}

ValueSearch::Report ValueSearch::report() const {
  return {gravest_damage(damages), damages.size(), doubts, extremes, gaps, has_read};
}

std::optional<Damage> ValueSearch::alone() const {
  std::vector<Damage> all = damages;
  for (const Doubt& each : doubts) {
    if (each.is_likely) all.push_back(each.damage);
  }
  return summary_of_damage(all, all.size());
}

DamageJudge::Merged DamageJudge::merge(const ByRank<ValueSearch::Report>& reports) {
  std::map<const ValueSearch::Report*, std::optional<Damage>> distinct;
  for (const auto& [rank, report] : reports) distinct.try_emplace(report);
  std::vector<Extreme> extremes;
  std::set<std::string> gaps;
  bool has_read = false;
  for (const auto& [report, damage] : distinct) {
    extremes.insert(extremes.end(), report->extremes.begin(), report->extremes.end());
    gaps.insert(report->gaps.begin(), report->gaps.end());
    has_read |= report->has_read;
  }
  std::set<Extreme> masks = parts_of_masks(extremes);
  for (auto& [report, damage] : distinct) damage = damage_in_report(*report, masks);

  const auto damage_of = [&](int rank) -> const auto& { return distinct.at(reports.at(rank)); };
  std::vector<int> ranks;
  for (const auto& [rank, report] : reports) {
    if (distinct.at(report)) ranks.push_back(rank);
  }
  const auto gravity = [&](int rank) { return gravity_of(damage_of(rank).value_or(Damage())); };
  std::ranges::stable_sort(ranks, std::greater(), gravity);
  // A buffer of metrics on all ranks must not make one damaged replica look like a majority.
  if (!ranks.empty() && std::get<0>(gravity(ranks.front())))
    std::erase_if(ranks, [&](int rank) { return !std::get<0>(gravity(rank)); });
  std::erase_if(masks, [](const Extreme& each) { return !std::isfinite(each.value); });
  if (!masks.empty()) gaps.insert(kHugeConstants);
  return {ranks, ranks.empty() ? std::nullopt : damage_of(ranks.front()), gaps, has_read, masks};
}

Findings DamageJudge::ruin(const Monitor& monitor, std::int64_t step, const Merged& merged) {
  const std::vector<int>& ranks = merged.ranks;
  if (ranks.empty()) return {};
  const Damage& damage = merged.worst.value();
  if (!damage.is_ruin(std::ranges::contains(ranks, monitor.ranks().lowest()))) return {};
  const std::string who = monitor.ranks().name(ranks);
  if (damage.can_last(monitor))
    return {Damaged{.step = step, .notice = damage.notice(step, who), .source = kFiniteValues}};
  if (is_failing(monitor)) return {};
  return {Failed{step, damage.notice(step, who, "untrained"), {}, /*is_proof=*/false}};
}

Findings DamageJudge::judge(const Monitor& monitor, std::int64_t step, const Merged& merged,
                            bool repairs, const std::function<bool()>& knows_modules) {
  Findings found;
  for (const std::string& gap : merged.gaps) found.emplace_back(NotCovered{gap});
  const std::vector<int>& ranks = merged.ranks;
  const bool can_last = ranks.empty() || merged.worst.value().can_last(monitor);
  if (std::exchange(could_last_, can_last) != can_last) since_.clear();
  const std::map<int, std::int64_t> before = std::exchange(since_, {});
  std::int64_t began = step;
  for (const int rank : ranks) {
    since_[rank] = before.contains(rank) ? before.at(rank) : step;
    began = std::min(began, since_[rank]);
  }
  if (!first_check_) first_check_ = step;
  if (!merged.has_read) {
    const bool is_early =
        step < *first_check_ + kStepsUntilFirstUpdate && (!knows_modules || knows_modules());
    NotCovered nothing{.blocks = true};
    if (!is_early) nothing.notice = Notice{"nothing-inspected", step};
    found.emplace_back(std::move(nothing));
    return found;
  }
  if (ranks.empty()) {
    found.emplace_back(Passed{step});
    return found;
  }
  const Damage& damage = merged.worst.value();
  const std::string who = monitor.ranks().name(ranks);
  const ProspectOfDamage prospect = prospect_of(monitor, damage, ranks, repairs);
  if (step - began >= prospect.patience) {
    found.emplace_back(Damaged{step, damage.notice(step, who)});
  } else {
    Failed failed{.step = step, .is_proof = is_proof(prospect.name)};
    if (before.empty() && (can_last || !is_failing(monitor)))
      failed.notice = damage.notice(step, who, prospect.name);
    found.emplace_back(std::move(failed));
  }
  return found;
}

}  // namespace byzccl::health
