// SPDX-License-Identifier: MIT
// The vectors that a rule is given, and their weights (docs/rules.md, section 6).

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <span>
#include <vector>

namespace byzccl {

/// The voters are the vectors that a rule is given: its plan, D and W know no others.
struct Votes {
  int ranks = 0;                 ///< vectors that there are
  std::vector<int> voters = {};  ///< ascending
  /// [voters] in units of the lower median; empty: none are given.
  std::vector<double> weights = {};

  /// Whether some voter's weight is another than the others'.
  bool differ() const;
  /// Whether all vectors count, and count alike.
  bool are_plain() const { return static_cast<int>(voters.size()) == ranks && !differ(); }
  /// The place of a vector among the voters; -1 if it is none of them.
  int place_of(int vector) const;
  /// The voters' entries of x [ranks], and all that stands behind those.
  std::vector<const void*> pick(std::span<const void* const> x) const;
};

/// Of `ranks` vectors that all count alike.
Votes plain_votes(int ranks);

/// Weights become multiples of their lower median, at most weight_cap.
/// @throws InvalidArgument  a weight or the cap is out of range, or only some voters have a weight
Votes count_votes(std::span<const Vote> votes, double weight_cap);

bool takes_weights(const Plan& plan);

/// Whether every element of x [d], in host memory, is zero of either sign. It stops at the first
/// that is not.
bool is_zero(const void* x, std::int64_t d, DType dtype);

/// Checks as much of a rank's own ballot as it can judge alone, among `ranks`.
/// @throws InvalidArgument
void check_ballot(const Ballot& ballot, const Rule& rule, int ranks);

/// The plan of `rule` for the voters. Each of `ignored` vectors, which do not vote, was one of f.
/// @throws InvalidArgument  as plan(rule, n) for n voters; or they have weights and the rule takes
///         none, or more are ignored than the rule tolerates
Plan plan(const Rule& rule, const Votes& votes, int ignored = 0);

}  // namespace byzccl
