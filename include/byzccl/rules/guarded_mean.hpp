// SPDX-License-Identifier: MIT
// guarded_mean (docs/rules.md, section 3): the plain mean, bit for bit, unless a row is an outlier.

#pragma once

#include <byzccl/rules/define.hpp>

namespace byzccl::rules {

struct GuardedMean : DistanceRule {
  static constexpr bool kTakesMany = true;
  static constexpr RuleParameter kThreshold{.name = "threshold",
                                            .meaning = "at least 1",
                                            .bound = "threshold >= 1",
                                            .real = &Rule::threshold,
                                            .least = 1,
                                            .fallback = "9"};
  static constexpr std::array kParameters{
      required_f("Byzantine vectors tolerated; no more than f are ever left out"), kThreshold};
  static constexpr RuleInfo kInfo{
      .name = "guarded_mean",
      .bound = kHonestMajority,
      .advice =
          "the plain mean unless a vector is an outlier; against faults, not against attackers",
      .summary =
          "The mean of the vectors that are not outliers; without outliers, bitwise the plain "
          "mean.",
      .details =
          "An outlier is a vector that must look farther than `threshold` times the typical "
          "squared "
          "distance to see n - f - 1 others. The rule originates in this library.",
      .parameters = kParameters};

  static void complete(const Rule& rule, Plan& plan) {
    plan.threshold = rule.threshold.value_or(9);
    plan.separable = true;
  }

  /// Flags broken rows and rows with r_i > threshold M. These are at most f rows, because n - f
  /// rows have a reach of at most M. A row's score is its reach.
  template <class Team, class Index>
  BYZCCL_HD static void select(Team team, const Plan& plan, const InputOf<Index>& /*in*/,
                               const Decision& decision) {
    const double most = exact_mul(plan.threshold, decision.outcome->typical_reach);
    team.for_each(plan.n, [=](int i) {
      decision.flagged[i] = decision.broken[i] || decision.reach[i] > most;
    });
    leave_out_flagged(team, plan.n, decision);
  }

  /// Makes W the mean of the rows that are not flagged.
  template <class Team>
  BYZCCL_HD static void leave_out_flagged(Team team, int n, const Decision& decision) {
    team.for_each(n, [=](int i) {
      decision.flagged[i] = decision.flagged[i] != 0;
      decision.weights[i] = decision.flagged[i] ? 0 : 1;
    });
    team.once([=] {
      int kept = 0;
      for (int i = 0; i < n; ++i) kept += !decision.flagged[i];
      decision.outcome->divisor = kept;
    });
  }
};

}  // namespace byzccl::rules
