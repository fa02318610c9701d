// SPDX-License-Identifier: MIT
// cge (docs/rules.md, section 3): mean of the n - f unbroken rows of smallest norm.

#pragma once

#include <byzccl/rules/define.hpp>

namespace byzccl::rules {

struct Cge : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "cge",
      .bound = kHonestMajority,
      .advice = "mean of the n - f vectors of smallest norm; cheap, blind to small wrong vectors",
      .summary = "The mean of the n - f vectors of smallest norm.",
      .details =
          "Gupta, Liu, Vaidya, \"Byzantine Fault-Tolerant Distributed Machine Learning with "
          "Norm-Based Comparative Gradient Elimination\", DSN-W 2021, which takes the sum.",
      .parameters = kParameters};

  static void complete(const Rule& /*rule*/, Plan& plan) {
    plan.m = plan.n - plan.f;
    plan.lines = plan.n + 1;
  }

  /// A row's score is its squared norm, from line n of D, or +inf if it is broken.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const int m = plan.m;
    const double* norms = in.D + static_cast<std::size_t>(n) * n;
    team.for_each(n, [=](int i) {
      const bool selected = !decision.broken[i] && place(norms, decision.broken, n, i) < m;
      decision.weights[i] = selected ? 1 : 0;
      decision.scores[i] = decision.broken[i] ? kInfinity : norms[i];
    });
    team.once([=] { decision.outcome->divisor = m; });
  }
};

}  // namespace byzccl::rules
