// SPDX-License-Identifier: MIT
// monna (docs/rules.md, section 3): mean of the caller's own row and the n - f - 1 unbroken rows
// nearest to it.

#pragma once

#include <byzccl/rules/define.hpp>

namespace byzccl::rules {

struct Monna : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "monna",
      .bound = kHonestMajority,
      .advice =
          "mean of the own vector and those nearest to it; differs by rank, so not for all_reduce",
      .summary = "The mean of the caller's own vector and the n - f - 1 nearest to it.",
      .details =
          "It must know the own vector: `aggregate(..., own=)`. It differs by rank, so all_reduce "
          "refuses it. NaN if the own vector is not finite. Farhadkhani, Guerraoui, Gupta, Hoang, "
          "Pinot, Stephan, \"Robust Collaborative Learning with Linear Gradient Overhead\", ICML "
          "2023.",
      .parameters = kParameters,
      .needs_own = true};

  static void complete(const Rule& /*rule*/, Plan& plan) { plan.m = plan.n - plan.f; }

  /// The caller's own row is included even if it is broken. If its reach is infinite, W has no row
  /// and the combiner writes NaN. A row's score is its distance to the own row, or +inf if it is
  /// broken.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const int own = plan.own;
    const int m = plan.m;
    const std::size_t line = static_cast<std::size_t>(own) * n;
    team.for_each(
        n, [=](int i) { decision.scores[i] = decision.broken[i] ? kInfinity : in.D[line + i]; });
    team.once([=] {
      if (decision.reach[own] == kInfinity) {
        decision.outcome->rows = 0;
        return;
      }
      decision.weights[own] = 1;
      int left = m - 1;
      for (int k = 0; k < n - 1 && left > 0; ++k) {
        const int i = in.neighbors[line + k];
        if (decision.broken[i]) continue;
        decision.weights[i] = 1;
        --left;
      }
      decision.outcome->divisor = m;
    });
  }
};

}  // namespace byzccl::rules
