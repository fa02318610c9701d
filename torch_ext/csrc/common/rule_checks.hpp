// SPDX-License-Identifier: MIT
// Checks of a rule and of the conditions of survive(), which C++ and Python callers share.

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

/// @throws InvalidArgument if an all_reduce with these arguments cannot survive lost ranks
inline void check_surviving_call(const Rule& rule, bool has_previous) {
  check_surviving_rule(rule);
  BYZCCL_CHECK(!has_previous, "survive=True needs an all_reduce without previous");
}

/// @throws InvalidArgument if the Reducer's own collectives need every rank in every step
inline void check_surviving_reducer(bool find_unused_parameters) {
  BYZCCL_CHECK(!find_unused_parameters,
               "survive=True needs a DDP with find_unused_parameters=False: DDP asks all ranks in "
               "each step which parameters they used, and waits for those that are lost");
}

}  // namespace byzccl::torch
