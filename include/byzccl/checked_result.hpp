// SPDX-License-Identifier: MIT
// What the check of a reduction's result has found (Ballot::checks_result).

#pragma once

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl {

/// The findings in ascending order of severity.
enum class ResultFinding : std::int32_t {
  kNotChecked,
  kCorrect,    ///< The result is the weighted sum of its terms, up to rounding.
  kIdentical,  ///< The ranks have the same result, but it was not tested as a sum.
  kNotFinite,  ///< The result is not finite, and its terms explain that.
  kWrong,      ///< The error is larger than rounding explains, but smaller than the terms.
  kHarmful,    ///< The error is larger than the terms, or finite terms gave NaN or infinity.
  kResultsDiffer,
  kDecisionsDiffer,  ///< The ranks have measured different distances or chosen different weights.
};

/// Returns the enumerator's name as Python has it, such as "results_differ".
std::string_view to_text(ResultFinding finding);

/// All ranks of a reduction get the same finding.
struct CheckedResult {
  ResultFinding finding = ResultFinding::kNotChecked;  ///< the most severe one of all buckets
  bool discarded = false;  ///< whether the results of all buckets were replaced by zeros

  // These are Euclidean norms in the bucket with the most severe finding, and among several, with
  // the largest error relative to its limit. They are 0 if no sum was tested, except for
  // `terms` that are too large for the test.
  double error = 0;  ///< an estimate for the difference between the result and the exact sum
  double limit = 0;  ///< the largest error that rounding explains
  double terms = 0;  ///< the sum of the norms of the weighted terms

  /// The ranks whose result differs from that of a majority, ascending. The error has arrived at
  /// these ranks, but any rank or link may have caused it.
  std::vector<int> differing_ranks = {};

  bool is_wrong() const { return finding >= ResultFinding::kWrong; }
  /// Says in one clause what is wrong with the result. It is empty if nothing is.
  std::string reason() const;
};

}  // namespace byzccl
