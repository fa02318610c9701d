// SPDX-License-Identifier: MIT
// One vector's term of a weighted sum, for ranks that each apply their own weight.

#pragma once

#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/exact.hpp>

namespace byzccl::rules {

/// Identifies the term to compute.
struct ShareOf {
  int vector = -1;        ///< index among the voters; -1: does not participate
  bool previous = false;  ///< the term includes that of the previous output
};

/// A decision over two rows, the vector and a partial sum of weight 1, that the ordinary combiner
/// can apply. The combiner skips zero weights, so an excluded vector may contain NaN.
struct Share {
  Outcome outcome;
  double weights[2] = {0, 1};
};

/// The net weight of a vector in the one row of W [ranks]. If the decision has no result, the share
/// fails closed as well.
BYZCCL_HD inline Share take_share(int ranks, const Decision& decision, const ShareOf& whose) {
  const Outcome& outcome = *decision.outcome;
  Share share;
  share.outcome.rows = 1;
  if (outcome.failure != Failure::kNone || outcome.rows == 0) {
    share.outcome.failure = Failure::kTooManyBroken;
    return share;
  }
  if (whose.previous) share.outcome.previous_weight = outcome.previous_weight;
  if (whose.vector < 0 || decision.weights[whose.vector] == 0) return share;
  double ones = 0;
  for (int i = 0; i < ranks; ++i) ones = exact_add(ones, decision.weights[i]);
  share.weights[0] = exact_div(decision.weights[whose.vector], outcome.divisor > 0 ? ones : 1);
  return share;
}

}  // namespace byzccl::rules
