// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/rule_traits.hpp"

#include <algorithm>
#include <cstdint>
#include <optional>

namespace byzccl::health {

int tolerated(const Rule& rule, int n) {
  if (rule.f) return static_cast<int>(*rule.f);
  std::optional<std::int64_t> least;
  for (const auto& before : {rule.before.bucketing, rule.before.scaling, rule.before.nnm}) {
    if (before && before->f) least = std::min(*before->f, least.value_or(*before->f));
  }
  return static_cast<int>(least.value_or((n - 1) / 2));
}

bool measures_ranks(const Rule& rule, int n) {
  return plan(rule, n).needs_distances && !rule.before.bucketing;
}

bool can_ignore(const Rule& rule) {
  return rule.kind != RuleKind::kMean || rule.before.nnm || rule.before.scaling;
}

bool can_exclude(const Rule& rule, int row, const std::set<int>& ignored, int voters,
                 int subgroups) {
  const auto others = std::ranges::count_if(
      ignored, [&](int each) { return each != row && (each - row) % subgroups == 0; });
  return can_ignore(rule) && others < tolerated(rule, voters / subgroups);
}

bool protects(const Rule& rule, int n) { return can_ignore(rule) && tolerated(rule, n) > 0; }

bool alters_only_outliers(const Rule& rule) {
  return (rule.kind == RuleKind::kGuardedMean || rule.kind == RuleKind::kClippedMean) &&
         rule.before == PreAggregations();
}

bool scales_toward_zero(const Rule& rule) {
  return rule.kind == RuleKind::kClippedMean && rule.centered.value_or(0) == 0;
}

}  // namespace byzccl::health
