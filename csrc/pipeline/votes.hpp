// SPDX-License-Identifier: MIT
// The vectors that a rule is given, and their weights (docs/rules.md, section 6).

#pragma once

#include <byzccl/limits.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "csrc/device/planned.hpp"

namespace byzccl {

/// The voters are the vectors that a rule receives. Its plan, D and W cover only those.
struct Votes {
  int ranks = 0;                 ///< the number of vectors, including non-voters
  std::vector<int> voters = {};  ///< ascending
  /// [voters] in units of the lower median; empty: none are given.
  std::vector<double> weights = {};
  /// If it is set, `voters` are all vectors that are not ignored, and it has their weights.
  std::optional<VotesOnDevice> on_device = std::nullopt;
  bool lowers_f = false;  ///< as in Ballot
  double median = 1;      ///< the unit of `weights`
  SubgroupWeights subgroups = {};

  /// Whether the voters' weights are not all equal.
  bool differ() const;
  /// Whether all vectors vote, with equal weights.
  bool are_plain() const {
    return static_cast<int>(voters.size()) == ranks && !differ() && !on_device;
  }
  /// The index of a vector among the voters; -1 if it does not vote.
  int place_of(int vector) const;
  /// The voters' entries of x [ranks], followed by any entries of x beyond `ranks`.
  std::vector<const void*> pick(std::span<const void* const> x) const;
};

/// The votes of `ranks` vectors that all participate with equal weights.
Votes plain_votes(int ranks);

/// Weights become multiples of their lower median, at most weight_cap.
/// @throws InvalidArgument  a weight or the cap is out of range, or only some voters have a weight
Votes count_votes(std::span<const Vote> votes, double weight_cap);

/// Whether every element of x [d], in host memory, is +0 or -0. Stops at the first nonzero one.
bool is_zero(const void* x, std::int64_t d, DType dtype);

/// The checks of a rank's own ballot that need no communication. `ranks` is the group's size.
/// @throws InvalidArgument
void check_ballot(const Ballot& ballot, const Rule& rule, int ranks);

/// Either plan() or cpu_plan().
using Planner = Plan (*)(const Rule& rule, int n);

/// The plan of `rule` for the voters. Each of the `ignored` vectors, which do not vote, lowers f by
/// one, and with Votes::lowers_f too few voters lower it further.
/// @throws InvalidArgument as plan(rule, n) does for n voters, if they have weights and the rule
///         takes none, or if more are ignored than the rule tolerates
Plan plan(const Rule& rule, const Votes& votes, int ignored = 0, Planner planner = plan);

}  // namespace byzccl
