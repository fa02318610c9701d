// SPDX-License-Identifier: MIT
// The count sketch of `Algorithm::kSketched`, for host and device (Charikar, Chen, Farach-Colton,
// "Finding Frequent Items in Data Streams", ICALP 2002).
//
// A vector is cut into rows of kSketchValues columns. Each element gets a random sign, each row is
// rotated by a random offset, and the rows are added up. Two columns collide with a probability of
// at most 1 / kSketchValues, so the squared norm of the sketch is an unbiased estimate of the
// vector's with a relative variance of at most 2 / kSketchValues. The sketch is linear, so the same
// holds for distances. Rotating whole rows, instead of hashing each column, keeps all accesses
// sequential.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <cfloat>
#include <cstdint>

namespace byzccl::rules {

inline constexpr int kSketchValues = 2048;

/// A summary is the sketch, then these two values, then zeros up to a whole cache line.
///
/// A few huge elements may cancel in the sketch. If the sketch's squared norm is below half of the
/// vector's, the shortfall therefore goes into one more coordinate, which counts in distances, so
/// that a huge vector never looks small. For all other vectors that coordinate is 0.
inline constexpr int kLostAt = kSketchValues;
inline constexpr int kNormAt = kSketchValues + 1;  ///< the exact norm; +inf if it is not finite
inline constexpr int kSummaryValues = kSketchValues + 16;

/// The seed of one bucket's sketch, from the seed that the ranks have agreed on.
BYZCCL_HD inline std::uint64_t bucket_seed(std::uint64_t seed, std::int64_t step, int bucket) {
  return draw(draw(seed, static_cast<std::uint64_t>(step)), static_cast<std::uint64_t>(bucket));
}

/// Columns [first, first + columns) of a vector that is zero elsewhere.
struct SketchedView {
  const void* x = nullptr;  ///< points to column `first`
  std::int64_t columns = 0;
  DType dtype = DType::kFloat32;
  std::uint64_t seed = 0;
  std::int64_t first = 0;
  /// Only on a CUDA device: if it is set, the sketch uses bucket_seed(seed, *step, bucket), so that
  /// each replay of a CUDA graph has another seed.
  const std::int64_t* step = nullptr;
  int bucket = 0;

  BYZCCL_HD std::int64_t first_row() const { return first / kSketchValues; }
  BYZCCL_HD std::int64_t end_row() const {
    return (first + columns + kSketchValues - 1) / kSketchValues;
  }
};

/// Column c of a row is negated if bit c / kSignWords of word c % kSignWords is set.
inline constexpr int kSignWords = kSketchValues / 32;
inline constexpr int kDrawsOfRow = kSignWords / 2 + 1;

/// Words 2 `pair` (the low half) and 2 `pair` + 1 of a row.
BYZCCL_HD inline std::uint64_t sign_words(std::uint64_t seed, std::int64_t row, int pair) {
  return draw(seed, static_cast<std::uint64_t>(row * kDrawsOfRow + pair));
}

/// Column c of a row is added to value (c + offset) % kSketchValues.
BYZCCL_HD inline int row_offset(std::uint64_t seed, std::int64_t row) {
  return static_cast<int>(sign_words(seed, row, kDrawsOfRow - 1) % kSketchValues);
}

/// Writes the values that follow the sketch, from the squared norms of the vector and of its
/// sketch.
template <class C>
BYZCCL_HD void complete_summary(double of_vector, double of_sketch, C* summary) {
  const double squares = finite_sum_or_infinity(of_vector);
  // Only a finite vector has a finite sketch. If its squares overflow, they are beyond FLT_MAX.
  const double half = squares < kInfinity ? squares / 2 : double{FLT_MAX} / 2;
  const double lost = is_finite(of_sketch) ? exact_sub(half, of_sketch) : kInfinity;
  for (int i = kSketchValues; i < kSummaryValues; ++i) summary[i] = 0;
  summary[kLostAt] = static_cast<C>(lost > 0 ? exact_sqrt(lost) : 0);
  summary[kNormAt] = static_cast<C>(exact_sqrt(squares));
}

/// The squared distance of two summaries in float64, for a pair whose distance overflows float32.
BYZCCL_HD inline double wide_distance(const float* a, const float* b) {
  if (!is_finite(a[kLostAt]) || !is_finite(b[kLostAt])) return kInfinity;
  double sum = 0;
  for (int i = 0; i <= kLostAt; ++i) {
    const double difference = exact_sub(a[i], b[i]);
    sum = exact_add(sum, exact_mul(difference, difference));
  }
  return sum;
}

}  // namespace byzccl::rules
