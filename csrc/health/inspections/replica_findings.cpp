// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/replica_findings.hpp"

#include <algorithm>
#include <array>
#include <byzccl/error.hpp>
#include <cstddef>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

using enum Difference::Kind;

/// These are in the order of Difference::Kind.
constexpr std::array<std::string_view, 4> kKindNames{"damaged", "differs", "tie", "rounding"};
constexpr std::array kCodesOfKinds{"replica-mismatch", "replica-changed", "replicas-split",
                                   "replica-rounding"};

/// The second may be for another fault. If a third is needed, the cause is still there.
constexpr int kMostRepairs = 2;

std::string first_four(std::vector<std::string> items, const char* between) {
  constexpr std::size_t kShown = 4;
  if (items.size() > kShown) {
    items.resize(kShown);
    items.emplace_back("...");
  }
  return join(items, between);
}

Notice notice_of_difference(const Ranks& ranks, std::int64_t step, const Difference& difference,
                            bool heals) {
  const auto& [kind, groups, parameter] = difference;
  const char* const code = kCodesOfKinds.at(static_cast<std::size_t>(kind));
  if (kind == kDamaged) {
    const int rank = groups.at(0).at(0);
    return {.code = code,
            .step = step,
            .values = {{"who", ranks.name({rank})},
                       {"parameter", parameter},
                       {"case", heals ? "healed" : "kept"}},
            .fields = {{"rank", rank / ranks.per_row}, {"heals", heals}}};
  }
  std::vector<std::string> shown;
  for (const std::vector<int>& group : groups) {
    std::vector<std::string> numbers;
    numbers.reserve(group.size());
    for (const int rank : group) numbers.push_back(std::to_string(ranks.job_ranks.at(rank)));
    shown.push_back(first_four(numbers, ", "));
  }
  const std::string listed = first_four(shown, " | ");
  return {.code = code,
          .step = step,
          .values = {{"parameter", parameter}, {"groups", listed}},
          .key = Json::array({parameter, listed})};
}

Notice notice_of_undone_repair(const Ranks& ranks, std::int64_t step, int rank,
                               const std::string& parameter) {
  return {.code = "repair-undone",
          .step = step,
          .values = {{"who", ranks.name({rank})}, {"parameter", parameter}},
          .job_ranks = {ranks.job_ranks.at(rank)}};
}

}  // namespace

void to_json(Json& json, const Difference& difference) {
  const std::string kind(kKindNames.at(static_cast<std::size_t>(difference.kind)));
  json = Json::array({kind, difference.groups, difference.place});
}

void from_json(const Json& json, Difference& difference) {
  const auto kind = std::ranges::find(kKindNames, json.at(0).get<std::string>());
  BYZCCL_CHECK(kind != kKindNames.end(), "a difference between replicas has an unknown kind");
  difference.kind = static_cast<Difference::Kind>(kind - kKindNames.begin());
  json.at(1).get_to(difference.groups);
  json.at(2).get_to(difference.place);
}

ReplicaFindings::Repair ReplicaFindings::note_repair(const Monitor& monitor, const Check& check,
                                                     int rank) {
  Repairs& repairs = repairs_[rank];
  const bool has_failed = std::exchange(repairs.lacks_outcome, true) && check.is_final;
  // An earlier check may have read the replica before its repair.
  const bool is_new =
      repairs.count == 0 ||
      check.step - repairs.announced > monitor.checks().longest_delay() + kStepsUntilRepair;
  if (is_new) {
    ++repairs.count;
    repairs.announced = check.step;
  }
  repairs.last_seen = std::max(repairs.last_seen, check.step);
  if (has_failed || repairs.count > kMostRepairs) return Repair::kInVain;
  return is_new ? Repair::kNew : Repair::kKnown;
}

Findings ReplicaFindings::conclude_repairs(const Monitor& monitor, std::int64_t step) {
  const auto is_equal = [&](int rank) {
    return !lasting_.contains({kDamaged, rank}) && !lasting_.contains({kDiffers, rank}) &&
           !lasting_.contains({kTie, kNoRank});
  };
  const Ranks& ranks = monitor.ranks();
  Findings found;
  for (auto& [rank, repairs] : repairs_) {
    if (step < repairs.last_seen || !is_equal(rank)) continue;
    if (!std::exchange(repairs.lacks_outcome, false)) continue;
    found.emplace_back(Notice{.code = "repair-held",
                              .step = step,
                              .values = {{"who", ranks.name({rank})}},
                              .fields = {{"rank", rank / ranks.per_row}},
                              .job_ranks = {ranks.job_ranks.at(rank)}});
  }
  // check_model() looks again before any update could bring the damage back.
  std::erase_if(repairs_, [&](const auto& each) {
    return step > each.second.last_seen && is_equal(each.first);
  });
  return found;
}

Findings ReplicaFindings::accept(const Monitor& monitor, const Check& check,
                                 const ReplicaOutcome& outcome) {
  confirmation_.note_accepted(outcome);
  const std::int64_t step = check.step;
  const bool heals = monitor.settings().enforces && check.can_repair;
  std::set<std::pair<Difference::Kind, int>> known = std::exchange(lasting_, {});
  for (const int rank : rounded_) known.emplace(kRounding, rank);
  const std::map<int, std::int64_t> before = std::exchange(damaged_since_, {});
  const int resumptions = monitor.record().resumptions();
  if (std::exchange(resumptions_, resumptions) != resumptions) repairs_.clear();
  Findings found;
  if (outcome.is_partial) found.emplace_back(NotCovered{kUncomparedTensors});
  for (const Difference& difference : outcome.findings) {
    const Difference::Kind kind = difference.kind;
    const int rank = difference.groups.at(0).at(0);
    const std::pair identity(kind, kind == kTie ? kNoRank : rank);  // All ties are one.
    const Repair repair =
        kind == kDamaged && heals ? note_repair(monitor, check, rank) : Repair::kKnown;
    const bool is_unknown = known.insert(identity).second;
    const bool is_new = repair == Repair::kNew || (repair == Repair::kKnown && is_unknown);
    lasting_.insert(identity);
    const Notice notice = notice_of_difference(monitor.ranks(), step, difference, heals);
    // Without a majority nothing proves a fault. A healthy program may let its replicas drift
    // apart, as with stochastic rounding, or with a layer that each rank fills from its own batch.
    bool is_ruin = kind == kTie && monitor.settings().counts_unproven_damage();
    if (is_new && kind == kRounding) {
      rounded_.insert(rank);
      found.emplace_back(notice);
    } else if (is_new) {
      Failed failed{.step = step, .notice = notice, .is_proof = kind == kDamaged || is_ruin};
      if (kind == kDamaged) failed.ranks.push_back(rank);
      found.emplace_back(std::move(failed));
    }
    if (kind == kDamaged) {
      const std::int64_t since = damaged_since_[rank] =
          before.contains(rank) ? before.at(rank) : step;
      // The program may call check_replicas() until the first check after the warning.
      const bool is_ignored = step < since || step - since > monitor.checks().longest_delay();
      is_ruin = (is_ignored && !heals) || check.is_final;
    }
    if (repair == Repair::kInVain) {
      found.emplace_back(
          Damaged{step, notice_of_undone_repair(monitor.ranks(), step, rank, difference.place)});
    } else if (is_ruin) {
      found.emplace_back(Damaged{.step = step, .notice = notice, .is_logged = true});
    }
  }
  for (Finding& each : conclude_repairs(monitor, step)) found.push_back(std::move(each));
  const bool differs = !damaged_since_.empty() || is_beyond_rounding(outcome.unequal);
  const Failed failed{.step = step, .is_proof = !damaged_since_.empty()};
  found.push_back(differs ? Finding(failed) : Finding(Passed{step}));
  return found;
}

}  // namespace byzccl::health
