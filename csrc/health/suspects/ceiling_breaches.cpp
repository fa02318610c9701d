// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/ceiling_breaches.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/health/suspects/rule_traits.hpp"

namespace byzccl::health {
namespace {

// These follow the rule's own ceiling (docs/rules.md, section 10). Reaches are squared distances.
constexpr double kBudgetCeiling = 500;
constexpr double kFilterCeiling = 1000;
constexpr double kLastingCeiling = 100;
constexpr double kLastingGrowth = 4;
constexpr double kLastingDecay = 0.999;
/// Gradients may grow by any factor in so many steps, as they do behind a layer of zeros.
constexpr std::int64_t kStepsWithoutCeiling = 5;

}  // namespace

Findings CeilingBreaches::after_step(const Step& step) {
  if (step.reports.empty()) return {};
  const Report& last = *step.reports.back();
  const bool has_budget = last.widening != 0;
  double reach = 0;
  if (has_budget) {
    reach = last.typical_step_reach;
  } else if (last.filter_limit != 0) {
    for (const Report* report : step.reports) reach += report->typical_reach;
  }
  if (!(reach > 0 && std::isfinite(reach))) return {};
  const double usual = std::exchange(usual_, reach);
  const double lasting = lasting_;
  if (++steps_ <= kStepsWithoutCeiling) {
    lasting_ = reach;
    return {};
  }
  lasting_ = std::max(kLastingDecay * lasting, std::min(reach, kLastingGrowth * lasting));
  const double fallback = has_budget ? kBudgetCeiling : kFilterCeiling;
  const double ceiling = ceiling_ != 0 ? ceiling_ : fallback;
  if (reach <= std::max(ceiling * ceiling * usual, kLastingCeiling * lasting)) return {};
  const auto is_void = [](const Report* report) {
    return report->failed || report->check.discarded;
  };
  if (std::ranges::any_of(step.reports, is_void)) return {};
  const Json values = {{"factor", std::sqrt(reach / usual)},
                       {"f", tolerated(Rule::parse(last.rule), last.n)}};
  return {Notice{"too-many-above-ceiling", step.number, values}};
}

}  // namespace byzccl::health
