// SPDX-License-Identifier: MIT
// clip and arc (docs/rules.md, section 5): the factor of each row, from the norms.

#pragma once

#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/exact.hpp>

namespace byzccl::rules {

/// Counts the rows with a larger norm than row i, or with an equal norm and a lower index.
BYZCCL_HD inline int longer_rows(const double* norms, int n, int i) {
  int longer = 0;
  for (int j = 0; j < n; ++j) longer += norms[j] > norms[i] || (j < i && norms[j] == norms[i]);
  return longer;
}

/// Writes decision.scales [n], with -1 for a row of infinite norm, which becomes absent. It also
/// updates the squared norms [n]: a scaled row gets exactly the target norm.
template <class Team>
BYZCCL_HD void scale_rows(Team team, const Plan& plan, double* norms, const Decision& decision) {
  const int n = plan.n;
  const bool clips = plan.tau > 0;
  const int longest = plan.longest;
  // typical_reach temporarily holds the squared target norm, until select() resets the outcome.
  team.once([=] { decision.outcome->typical_reach = exact_mul(plan.tau, plan.tau); });
  team.for_each(n, [=](int i) {
    const int longer = clips ? 0 : longer_rows(norms, n, i);
    if (!clips && longer == longest) decision.outcome->typical_reach = norms[i];
    decision.scales[i] = clips || longer < longest;  // whether it may be scaled
  });
  const double target = decision.outcome->typical_reach;
  const double length = clips ? plan.tau : exact_sqrt(target);
  team.for_each(n, [=](int i) {
    const double norm = exact_sqrt(norms[i]);
    const bool scaled = decision.scales[i] != 0 && norm > length;
    decision.scales[i] = norms[i] == kInfinity ? -1 : scaled ? exact_div(length, norm) : 1;
    if (scaled && norms[i] < kInfinity) norms[i] = target;
  });
}

}  // namespace byzccl::rules
