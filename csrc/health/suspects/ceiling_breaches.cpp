// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/ceiling_breaches.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/health/suspects/rule_traits.hpp"

namespace byzccl::health {
namespace {

/// Gradients may return to 10 times a known distance, as after steps of mere rounding errors.
constexpr double kKnownFactor = 100;
/// Gradients may grow by any factor in so many steps, as they do behind a layer of zeros.
constexpr std::int64_t kStepsWithoutCeiling = 5;

}  // namespace

Findings CeilingBreaches::after_step(const Step& step) {
  if (step.reports.empty()) return {};
  const Report& last = *step.reports.back();
  double reach = 0;
  double ceiling = 0;
  if (last.widening != 0) {  // A budget covers the whole step, and a filter one report.
    reach = last.typical_step_reach;
    ceiling = last.ceiling_reach;
  } else if (last.filter_limit != 0) {
    for (const Report* report : step.reports) {
      reach += report->typical_reach;
      ceiling += report->ceiling_reach;
    }
  }
  if (!(reach > 0 && std::isfinite(reach))) return {};
  const double limit = std::max(std::exchange(ceiling_, ceiling), kKnownFactor * known_);
  const double usual = std::exchange(usual_, reach);
  if (++steps_ <= kStepsWithoutCeiling) {
    known_ = reach;
    return {};
  }
  known_ =
      std::max({known_, std::min(usual, reach), last.widening > 1 ? last.widening * reach : 0});
  if (reach <= limit) return {};
  const auto is_void = [](const Report* report) {
    return report->failed || report->check.discarded;
  };
  if (std::ranges::any_of(step.reports, is_void)) return {};
  const Json values = {{"factor", std::sqrt(reach / usual)},
                       {"f", tolerated(Rule::parse(last.rule), last.n)}};
  return {Notice{"too-many-above-ceiling", step.number, values}};
}

}  // namespace byzccl::health
