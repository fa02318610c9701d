// SPDX-License-Identifier: MIT
// Which vectors take part in a reduction, and how much each counts (docs/rules.md, section 6).

#pragma once

#include <optional>
#include <vector>

namespace byzccl {

/// How one vector counts.
struct Vote {
  /// False: the rule never sees the vector, such as that of a rank without data.
  bool participates = true;
  /// How many samples or tokens the vector is the mean of: finite, and not negative. With 0 it does
  /// not participate. None: all vectors count alike. Either all that participate have one, or none.
  std::optional<double> weight = std::nullopt;

  /// Whether the rule sees the vector.
  bool counts() const { return participates && weight != 0; }
};

/// The default of weight_cap: a weight counts as at most this many times the lower median of those
/// that participate.
inline constexpr double kWeightCap = 2;

/// A rank's part in one reduction among ranks, beside its vector.
struct Ballot {
  Vote vote = {};                  ///< for its own vector
  double weight_cap = kWeightCap;  ///< at least 1; the same on all ranks
  /// Ranks that are known to be Byzantine; the same on all ranks. Their vectors do not participate,
  /// and each of them is one of the f that the rule tolerates. With `ranks_per_voter` they are
  /// voters.
  std::vector<int> ignored = {};
  /// If false, the result is the plain mean, and the report says what the rule would have done. It
  /// is the same on all ranks.
  bool enforce = true;
  /// If true, a communicator with `Algorithm::kSketched` runs this reduction as `kSharded`, which
  /// takes every rule and rounds as aggregate() does. It is the same on all ranks.
  bool exact = false;
  /// If true, this rank tells the others when its vector is exactly zero (Report::zeros). The
  /// search ends at the first other value. Vectors on a CUDA device are not searched.
  bool finds_zeros = false;
};

}  // namespace byzccl
