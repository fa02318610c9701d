// SPDX-License-Identifier: MIT
// D, reach and broken rows of the reference (docs/rules.md, section 1).

#pragma once

#include "support/reference.hpp"

namespace byzccl::test {

/// The quantities that all distance rules start from.
struct Geometry {
  int n = 0;
  int f = 0;
  Matrix distances;           ///< [n, n]
  std::vector<double> reach;  ///< [n]
  double typical_reach = 0;   ///< M; infinite: failed closed
  std::vector<char> broken;   ///< [n]
  double margin = kInfinity;
  double largest = 0;   ///< the largest finite distance
  double rounding = 0;  ///< the typical relative error of the library's D

  std::vector<int> unbroken() const;
};

/// Squared distances of the rows to a point [d], as the distance pass sees them.
std::vector<double> squared_distances_to(const std::vector<double>& point, const Matrix& x,
                                         DType dtype);
std::vector<double> squared_norms(const Matrix& x, DType dtype);

Geometry geometry(const Matrix& x, int f, DType dtype);

/// The set that mda selects, in ascending order, and the margin of that choice.
struct SmallestSet {
  std::vector<int> rows;
  double diameter = 0;
  double margin = kInfinity;
};

/// Enumerates all C(n, f) sets.
SmallestSet smallest_set_by_enumeration(const Geometry& g);
/// Searches for the smallest diameter for which f rows cover every pair that is farther apart.
SmallestSet smallest_set_by_cover(const Geometry& g);

}  // namespace byzccl::test
