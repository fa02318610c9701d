// SPDX-License-Identifier: MIT
// Checks of a rule that callers make before the first reduction.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>

namespace byzccl::torch {

/// Checks nothing if only the rendezvous can count the voters: with kRanksOfNode, or with a
/// `ranks_per_voter` that the rendezvous will reject.
/// @throws InvalidArgument if this number of ranks cannot use `rule` with these options
inline void check_ranks(const Rule& rule, int ranks, const CommunicatorOptions& options) {
  const int together = options.ranks_per_voter * options.parts;
  if (together < 1 || ranks % together != 0) return;
  const int n = ranks / together;
  BYZCCL_CHECK(!plan(rule, n).needs_own, to_text(rule),
               " needs to know the own vector, and its result differs by rank");
  check_algorithm(rule, n, options.algorithm);
}

/// Two malicious ranks can get an honest rank evicted. A bound on n stops such evictions before the
/// malicious ranks become too many for the rule.
/// @throws InvalidArgument if the rule has no f, and therefore no such bound
inline void check_surviving_rule(const Rule& rule) {
  BYZCCL_CHECK(rule.f, "survive=True needs a rule with f, such as trimmed_mean(f=1), and not ",
               to_text(rule), ": the rule's bound on n says how many ranks must be left");
}

}  // namespace byzccl::torch
