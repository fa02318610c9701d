// SPDX-License-Identifier: MIT
// A plain, slow float64 reference implementation of every rule. It shares no code with the library,
// and uses only the parsed fields of a Rule.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <cstdint>
#include <limits>
#include <optional>
#include <vector>

namespace byzccl::test {

/// n rows of d numbers.
using Matrix = std::vector<std::vector<double>>;

inline constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// A rule's answer, and how close it came to another answer.
struct Answer {
  bool failed = false;  ///< failed closed
  bool has_distances = false;
  Matrix distances;                          ///< [n, n]; empty without distances
  std::vector<double> reach;                 ///< [n]; empty without distances
  double typical_reach = 0;                  ///< M
  std::vector<int> broken;                   ///< ascending; empty without distances
  std::vector<int> flagged;                  ///< outliers, if the rule flags any; else `broken`
  std::optional<std::vector<int>> selected;  ///< rows of non-zero weight; unset if coordinate-wise
  std::vector<double> out;                   ///< [d]
  std::vector<double> magnitude;             ///< [d] largest |value| that entered the column
  std::int64_t nan_columns = 0;
  std::vector<int> winners;  ///< bulyan only: the row of each round

  /// The smallest relative gap that separates a decision made from D from a different one. Exact
  /// equality does not count as a gap: it is a tie, which the lower index wins.
  double margin = kInfinity;
  /// How far the output may move in any coordinate when D is rounded. Set only if the weights
  /// depend continuously on D (geometric_median, centered_clipping).
  double slack = 0;
  /// The decision is inexact even for exact distances, so the margin always matters.
  bool never_exact = false;
  /// The columns contain inexact means, so their margins always matter.
  bool mixed_columns = false;
  /// [d] the margin of the decision within each column; empty if there is no such decision.
  std::vector<double> column_margin;
};

/// The answer of `rule` over x at `step`, for the caller that holds vector `own` and whose previous
/// output is `previous` [d] (empty: none). `selected` is unset after pre-aggregations. The dtype
/// only determines which distances count as infinite.
/// @throws std::logic_error for a rule that has no reference
Answer reference(const Rule& rule, const Matrix& x, DType dtype, int own = 0, std::int64_t step = 0,
                 const std::vector<double>& previous = {});

/// C(n, f).
double combinations(int n, int f);

/// Relative gap between two values; infinite for equal ones.
double relative_gap(double a, double b);

}  // namespace byzccl::test
