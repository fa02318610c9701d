// SPDX-License-Identifier: MIT
#include "csrc/health/inspections/replica_findings.hpp"

#include <algorithm>
#include <cstddef>

#include "csrc/health/monitor.hpp"

namespace byzccl::health {
namespace {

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

}  // namespace

Findings ReplicaFindings::accept(const Monitor& monitor, const Check& check) {
  const std::int64_t step = check.step;
  const bool heals = monitor.settings().enforces && check.can_repair;
  std::set<std::pair<std::string, int>> known = std::exchange(lasting_, {});
  for (const int rank : rounded_) known.emplace("rounding", rank);
  const std::map<int, std::int64_t> before = std::exchange(damaged_since_, {});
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
    const bool is_new = known.insert(identity).second;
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
      const bool is_ignored = step < since || step - since > monitor.longest_delay();
      is_ruin = (is_ignored && !heals) || check.is_final;
    }
    if (is_ruin) found.emplace_back(Damaged{.step = step, .notice = notice, .is_logged = true});
  }
  const bool differs = std::ranges::any_of(check.unequal, [](const auto& x) { return x.second; });
  found.push_back(differs ? Finding(Failed{step}) : Finding(Passed{step}));
  return found;
}

}  // namespace byzccl::health
