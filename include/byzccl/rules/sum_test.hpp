// SPDX-License-Identifier: MIT
// The test of whether a result is the weighted sum of its terms, for host and device.
//
// A sketch is linear, so the weighted sketches of the terms, less the sketch of the result, are the
// sketch of the error. csrc/collective/checks/result_checker.hpp derives the limit for rounding.

#pragma once

#include <byzccl/checked_result.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/sketch.hpp>
#include <cstdint>

namespace byzccl::rules {

/// Value v of a sketch is added to cell v % kSumCells. That gives a smaller count sketch, which
/// estimates a norm to about 6 %.
inline constexpr int kSumCells = 128;

/// Every member is a sum over the terms and over the pieces of the result. So one rank may collect
/// all of the evidence, or the ranks may add up their parts of it.
struct SumEvidence {
  double residual[kSumCells];
  double terms;    ///< as CheckedResult::terms; not finite if the sum cannot be tested
  double limit;    ///< as CheckedResult::limit
  double range;    ///< a bound on the result, in units of the largest norm that cannot overflow
  double squares;  ///< the squared norm of the result
  double altered;  ///< the number of summaries that their owners have got back damaged
};

/// How a sum was computed.
struct SumShape {
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
  int roundings = 0;  ///< No term is rounded more often on its way into the result.
};

struct NumberRange {
  double unit;      ///< the relative error of one rounding
  double smallest;  ///< Below it, an element or its square is subnormal.
  double largest;   ///< Above it, an element or its square may overflow.
};

BYZCCL_HD inline NumberRange range_of(DType dtype) {
  if (dtype == DType::kFloat16) return {0x1p-11, 0x1p-14, 65504};
  if (dtype == DType::kFloat64) return {0x1p-53, 0x1p-511, 0x1p511};
  return {dtype == DType::kBFloat16 ? 0x1p-8 : 0x1p-24, 0x1p-63, 0x1p63};
}

/// The error that rounding explains, relative to the terms' norms. The factors leave room for the
/// variance of the estimate. A value of a sketch is rounded once for each row, and the random signs
/// make those errors add up as a random walk.
BYZCCL_HD inline double relative_limit(const SumShape& shape) {
  const double unit = range_of(shape.dtype).unit;
  const double rows = static_cast<double>(shape.d) / kSketchValues + 1;
  const double of_sketches = 8 * (unit < 0x1p-24 ? unit : 0x1p-24) * exact_sqrt(rows);
  const double of_evidence = (shape.roundings + double{kSketchValues} / kSumCells) * 0x1p-52;
  return 1.5 * shape.roundings * unit + of_sketches + of_evidence;
}

/// The summary of a vector of `dtype`.
struct SummaryView {
  const void* values = nullptr;
  DType dtype = DType::kFloat32;

  BYZCCL_HD double at(int index) const {
    if (dtype == DType::kFloat64) return static_cast<const double*>(values)[index];
    return static_cast<double>(static_cast<const float*>(values)[index]);
  }
  BYZCCL_HD double cell(int index) const {
    double sum = 0;
    for (int k = 0; k < kSketchValues / kSumCells; ++k) sum += at(k * kSumCells + index);
    return sum;
  }
};

/// A term of weight 0 is not read, so it may contain NaN. No weight is negative.
template <class Team>
BYZCCL_HD void add_term(Team team, const SumShape& shape, double weight, const void* summary,
                        SumEvidence& evidence) {
  if (weight == 0) return;
  const SummaryView term{summary, shape.dtype};
  team.for_each(kSumCells, [&](int c) { evidence.residual[c] += weight * term.cell(c); });
  team.once([&] {
    const double norm = weight * term.at(kNormAt);
    const double limit = relative_limit(shape) * norm;
    evidence.terms += norm;
    evidence.limit += limit;
    evidence.range += (norm + limit) / range_of(shape.dtype).largest;
  });
}

/// Accounts for so many columns of the result, whose cells the caller subtracts from the residual.
/// Each column may have the error of the smallest normal element, whatever the terms' norms are.
BYZCCL_HD inline void count_result(const SumShape& shape, std::int64_t columns, double squares,
                                   SumEvidence& evidence) {
  if (columns == 0) return;
  const double share = static_cast<double>(columns) / exact_sqrt(static_cast<double>(shape.d));
  evidence.limit += relative_limit(shape) * range_of(shape.dtype).smallest * share;
  evidence.squares += squares;
}

/// Subtracts so many columns of the result, given their summary.
inline void subtract_result(const SumShape& shape, std::int64_t columns, const void* summary,
                            SumEvidence& evidence) {
  const SummaryView piece{summary, shape.dtype};
  for (int c = 0; c < kSumCells; ++c) evidence.residual[c] -= piece.cell(c);
  count_result(shape, columns, piece.at(kNormAt) * piece.at(kNormAt), evidence);
}

/// The members are those of CheckedResult, for one bucket.
struct SumVerdict {
  ResultFinding finding;
  double error = 0;
  double limit = 0;
  double terms = 0;
};

BYZCCL_HD inline SumVerdict judge_sum(const SumEvidence& evidence) {
  if (evidence.altered != 0) return {ResultFinding::kDecisionsDiffer};
  const double terms = evidence.terms;
  const double limit = evidence.limit;
  double squares = 0;
  for (const double cell : evidence.residual) squares += cell * cell;
  if (!is_finite(evidence.squares)) {
    // The terms are so large that only the squares have overflowed, if the sketches have not.
    if (evidence.range >= 1 && is_finite(squares)) return {ResultFinding::kIdentical, 0, 0, terms};
    if (!is_finite(terms) || evidence.range >= 1) return {ResultFinding::kNotFinite};
    return {ResultFinding::kHarmful, kInfinity, limit, terms};
  }
  if (!is_finite(terms)) return {ResultFinding::kIdentical};
  double error = exact_sqrt(squares);
  const double harmful = terms > limit ? terms : limit;
  // A few huge errors may cancel in a sketch, but not in the result's norm. Norms are exact unless
  // the squares underflow.
  constexpr double kLeastExactNorm = 0x1p-40;
  const double excess = exact_sqrt(evidence.squares) - terms;
  if (excess > harmful && excess > kLeastExactNorm && excess > error) error = excess;
  const ResultFinding finding = error <= limit     ? ResultFinding::kCorrect
                                : error <= harmful ? ResultFinding::kWrong
                                                   : ResultFinding::kHarmful;
  return {finding, error, limit, terms};
}

}  // namespace byzccl::rules
