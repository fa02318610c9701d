// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/replica_findings.hpp"

#include <algorithm>
#include <cstddef>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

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

Notice notice_of_difference(const Ranks& ranks, std::int64_t step,
                            const ReplicaFindings::Difference& difference, bool heals) {
  const auto& [kind, groups, parameter] = difference;
  if (kind == "damaged") {
    const int rank = groups.at(0).at(0);
    return {.code = "replica-mismatch",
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
  const std::map<std::string, std::string> codes = {
      {"differs", "replica-changed"}, {"tie", "replicas-split"}, {"rounding", "replica-rounding"}};
  return {.code = codes.at(kind),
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
    return !lasting_.contains({"damaged", rank}) && !lasting_.contains({"differs", rank}) &&
           !lasting_.contains({"tie", kNoRank});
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

Findings ReplicaFindings::accept(const Monitor& monitor, const Check& check) {
  const std::int64_t step = check.step;
  const bool heals = monitor.settings().enforces && check.can_repair;
  std::set<std::pair<std::string, int>> known = std::exchange(lasting_, {});
  for (const int rank : rounded_) known.emplace("rounding", rank);
  const std::map<int, std::int64_t> before = std::exchange(damaged_since_, {});
  const int resumptions = monitor.record().resumptions();
  if (std::exchange(resumptions_, resumptions) != resumptions) repairs_.clear();
  // A fault changes one parameter of equal replicas. A healthy program may let them drift apart,
  // as with stochastic rounding, or with a layer that each rank initializes from its first batch.
  if (check.unequal.empty() || !were_equal_.has_value())
    were_equal_ = check.unequal.empty() || check.is_final;
  const bool is_like_fault = were_equal_ == true && check.unequal.size() == 1 && !check.has_bypass;
  Findings found;
  if (check.is_partial) found.emplace_back(NotCovered{kUncomparedTensors});
  for (const Difference& difference : check.differences) {
    const std::string& kind = std::get<0>(difference);
    const int rank = std::get<1>(difference).at(0).at(0);
    const std::pair identity(kind, kind == "tie" ? kNoRank : rank);  // All ties are one.
    const Repair repair =
        kind == "damaged" && heals ? note_repair(monitor, check, rank) : Repair::kKnown;
    const bool is_unknown = known.insert(identity).second;
    const bool is_new = repair == Repair::kNew || (repair == Repair::kKnown && is_unknown);
    lasting_.insert(identity);
    const Notice notice = notice_of_difference(monitor.ranks(), step, difference, heals);
    if (is_new && kind == "rounding") {
      rounded_.insert(rank);
      found.emplace_back(notice);
    } else if (is_new) {
      Failed failed{step, notice};
      if (kind == "damaged") failed.ranks.push_back(rank);
      found.emplace_back(std::move(failed));
    }
    bool is_ruin = kind == "tie" && (is_like_fault || monitor.settings().counts_unproven_damage());
    if (kind == "damaged") {
      const std::int64_t since = damaged_since_[rank] =
          before.contains(rank) ? before.at(rank) : step;
      // The program may call check_replicas() until the first check after the warning.
      const bool is_ignored = step < since || step - since > monitor.checks().longest_delay();
      is_ruin = (is_ignored && !heals) || check.is_final;
    }
    if (repair == Repair::kInVain) {
      const std::string& parameter = std::get<2>(difference);
      found.emplace_back(
          Damaged{step, notice_of_undone_repair(monitor.ranks(), step, rank, parameter)});
    } else if (is_ruin) {
      found.emplace_back(Damaged{.step = step, .notice = notice, .is_logged = true});
    }
  }
  for (Finding& each : conclude_repairs(monitor, step)) found.push_back(std::move(each));
  const bool differs = !damaged_since_.empty() ||
                       std::ranges::any_of(check.unequal, [](const auto& x) { return x.second; });
  found.push_back(differs ? Finding(Failed{step}) : Finding(Passed{step}));
  return found;
}

}  // namespace byzccl::health
