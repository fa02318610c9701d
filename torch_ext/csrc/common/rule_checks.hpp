// SPDX-License-Identifier: MIT
// Checks of a rule that callers make before the first reduction.

#pragma once

#include <byzccl/communicator.hpp>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>

namespace byzccl::torch {

/// Checks nothing where only the rendezvous can count the voters: under kRanksOfNode, and for a
/// `ranks_per_voter` that it will refuse.
/// @throws InvalidArgument if so many ranks cannot reduce by `rule` with these options
inline void check_ranks(const Rule& rule, int ranks, const CommunicatorOptions& options) {
  const int together = options.ranks_per_voter * options.parts;
  if (together < 1 || ranks % together != 0) return;
  const int n = ranks / together;
  BYZCCL_CHECK(!plan(rule, n).needs_own, to_text(rule),
               " needs to know the own vector, and its result differs by rank");
  check_algorithm(rule, n, options.algorithm);
}

/// Two liars can have an honest rank called lost. With a bound on n that ends before they are too
/// many for the rule.
/// @throws InvalidArgument if nothing says how many ranks the rule needs
inline void check_surviving_rule(const Rule& rule) {
  BYZCCL_CHECK(rule.f, "survive=True needs a rule with f, such as trimmed_mean(f=1), and not ",
               to_text(rule), ": the rule's bound on n says how many ranks must be left");
}

}  // namespace byzccl::torch
