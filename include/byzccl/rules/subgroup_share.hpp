// SPDX-License-Identifier: MIT
// Turns a vector's share of its subgroup's mean into its share of the sum over all subgroups.

#pragma once

#include <byzccl/rules/share.hpp>

namespace byzccl::rules {

/// @param totals  [subgroups] the sum of the capped weights in each subgroup
BYZCCL_HD inline void scale_share(const double* totals, int subgroups, int own, Share& share) {
  double all = 0;
  for (int i = 0; i < subgroups; ++i) all = exact_add(all, totals[i]);
  if (!(all > 0 && is_finite(all))) {
    share.outcome.failure = Failure::kTooManyBroken;
    return;
  }
  // A subgroup without participants has no decision, and adds nothing.
  if (totals[own] == 0) share.outcome.failure = Failure::kNone;
  share.weights[0] *= exact_div(totals[own], all);
}

}  // namespace byzccl::rules
