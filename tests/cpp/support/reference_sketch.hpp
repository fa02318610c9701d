// SPDX-License-Identifier: MIT
// A scalar float64 reference for the summary (sketch) of a vector.

#pragma once

#include <algorithm>
#include <byzccl/rules/sketch.hpp>
#include <cmath>
#include <cstdint>
#include <vector>

#include "support/stack.hpp"

namespace byzccl::test {

/// The summary [rules::kSummaryValues] of a finite vector whose first element is column `first`.
inline std::vector<double> reference_summary(const Row& x, std::int64_t d, std::uint64_t seed,
                                             std::int64_t first) {
  std::vector<double> summary(rules::kSummaryValues);
  double squares = 0;
  for (std::int64_t i = 0; i < d; ++i) {
    const std::int64_t row = (first + i) / rules::kSketchValues;
    const int column = static_cast<int>((first + i) % rules::kSketchValues);
    const int word = column % rules::kSignWords;
    const int bit = 32 * (word % 2) + column / rules::kSignWords;
    const bool negated = (rules::sign_words(seed, row, word / 2) >> bit & 1) != 0;
    summary[(column + rules::row_offset(seed, row)) % rules::kSketchValues] +=
        negated ? -x.at(i) : x.at(i);
    squares += x.at(i) * x.at(i);
  }
  double kept = 0;
  for (const double value : summary) kept += value * value;
  summary[rules::kLostAt] = std::sqrt(std::max(0.0, squares / 2 - kept));
  summary[rules::kNormAt] = std::sqrt(squares);
  return summary;
}

/// The largest absolute difference between a summary and the reference.
inline double summary_error(const Row& summary, const std::vector<double>& reference) {
  double worst = 0;
  for (int i = 0; i < rules::kSummaryValues; ++i) {
    const double error = std::abs(summary.at(i) - reference[i]);
    worst = std::isnan(error) ? rules::kInfinity : std::max(worst, error);
  }
  return worst;
}

/// Allocates the summary of a vector of `dtype`.
inline Row summary_for(DType dtype) {
  return {rules::kSummaryValues, dtype == DType::kFloat64 ? dtype : DType::kFloat32};
}

}  // namespace byzccl::test
