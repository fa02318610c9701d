// SPDX-License-Identifier: MIT
// Calls the library on rows that are given as float64 values.

#pragma once

#include <byzccl/aggregate.hpp>

#include "support/vectors.hpp"

namespace byzccl::test {

struct Result {
  Report report;
  std::vector<double> out;       ///< [d]
  std::vector<std::byte> bytes;  ///< the output as the library wrote it

  std::vector<int> selected() const;  ///< rows of non-zero weight, ascending
};

/// explain() over x [n, d], n >= 1.
Result run(const Rule& rule, const Matrix& x, DType dtype, const Caller& caller = {.own = 0});

}  // namespace byzccl::test
