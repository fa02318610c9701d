// SPDX-License-Identifier: MIT
// medoid (docs/rules.md, section 3): the unbroken row whose distances to the other unbroken rows
// have the least sum.

#pragma once

#include <byzccl/rules/define.hpp>

namespace byzccl::rules {

struct Medoid : DistanceRule {
  static constexpr std::array kParameters{optional_f()};
  static constexpr RuleInfo kInfo{
      .name = "medoid",
      .bound = kHonestMajority,
      .advice = "the one vector of least total distance to the others; needs no f",
      .summary = "The vector with the least sum of distances to the others.",
      .details = "Kaufman, Rousseeuw, \"Clustering by Means of Medoids\", 1987.",
      .parameters = kParameters};

  /// A row's score is the sum of its distances, not squared, to the unbroken rows.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    team.for_each(n, [=](int i) {
      double sum = 0;
      for (int k = 0; k < n - 1; ++k) {  // nearest first
        const int j = in.neighbors[i * n + k];
        if (!decision.broken[j]) sum = exact_add(sum, exact_sqrt(in.D[i * n + j]));
      }
      decision.scores[i] = decision.broken[i] ? kInfinity : sum;
    });
    const int winner = lowest(team, decision.scores, decision.broken, n);
    team.once([=] { decision.weights[winner] = 1; });
  }
};

}  // namespace byzccl::rules
