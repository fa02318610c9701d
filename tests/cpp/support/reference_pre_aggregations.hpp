// SPDX-License-Identifier: MIT
// The reference for pre-aggregations, which applies them to the data itself.

#pragma once

#include <optional>

#include "support/reference.hpp"

namespace byzccl::test {

/// A rule's input after its pre-aggregations.
struct PreAggregated {
  Matrix y;                                ///< a row that is absent is NaN
  std::vector<int> present;                ///< rows, ascending
  std::vector<double> norms;               ///< [n] squared; set if scaling determines them
  std::optional<std::vector<int>> broken;  ///< the rows that nnm found broken
  bool failed = false;                     ///< nnm failed closed
  int count = 0;
  double margin = kInfinity;
};

PreAggregated apply_pre_aggregations(const Rule& rule, const Matrix& x, DType dtype,
                                     std::int64_t step);

}  // namespace byzccl::test
