// SPDX-License-Identifier: MIT
// The input and the output of a selector, as plain pointers into memory of the device that decides.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

/// The input of a selector.
struct Distances {
  /// [lines, n] squared distances, with +inf for non-finite ones. The first n lines are symmetric
  /// with a zero diagonal. Line n, if the plan has it, holds the squared norms or the distances to
  /// the previous output or the centre. Null unless the plan needs distances.
  const double* D = nullptr;
  DType dtype = DType::kFloat32;  ///< the vectors' type; float64 only if all of them are
};

/// Why a rule failed closed: the output is then NaN in every coordinate.
enum class Failure : std::int32_t {
  kNone,
  kTooManyBroken,  ///< M is infinite: no n - f rows lie within finite reach
};

struct Outcome {
  double typical_reach = 0;  ///< M, the (n-f)-th smallest reach
  /// If positive, W holds only 0 and 1, and each row's sum is divided once by its number of ones.
  /// If W has one row, this is that number.
  double divisor = 0;
  double previous_weight = 0;    ///< weight of the previous output, which is added last
  std::int64_t nan_columns = 0;  ///< columns with more than f values that are not finite
  std::int32_t rows = 0;         ///< rows of W that are present; later rows are absent
  Failure failure = Failure::kNone;
};

/// Views into `decision_bytes(plan)` bytes, 8-byte aligned. Arrays of n entries refer to the rule's
/// input rows, which are buckets after bucketing.
struct Decision {
  Outcome* outcome = nullptr;
  double* weights = nullptr;       ///< W [rows, ranks], row-major
  double* reach = nullptr;         ///< [n]
  double* scores = nullptr;        ///< [n] lower is better; +inf for broken rows
  double* scales = nullptr;        ///< [n] factors of clip or arc, set before select(); < 0: absent
  std::uint8_t* broken = nullptr;  ///< [n]
  std::uint8_t* flagged = nullptr;  ///< [n] not 0: the row is broken, or an outlier
};

/// The value of Decision::flagged for an outlier that is scaled toward zero.
inline constexpr std::uint8_t kScaledDown = 2;

/// The number of entries of W.
BYZCCL_HD inline std::size_t weight_count(const Plan& plan) {
  return static_cast<std::size_t>(plan.rows > 0 ? plan.rows : 1) * plan.ranks;
}

BYZCCL_HD inline std::size_t decision_bytes(const Plan& plan) {
  const std::size_t n = static_cast<std::size_t>(plan.n);
  return sizeof(Outcome) + sizeof(double) * (weight_count(plan) + 3 * n) + (2 * n + 7) / 8 * 8;
}

BYZCCL_HD inline Decision decision_at(const Plan& plan, void* memory) {
  const int n = plan.n;
  Decision decision;
  decision.outcome = static_cast<Outcome*>(memory);
  decision.weights = reinterpret_cast<double*>(decision.outcome + 1);
  decision.reach = decision.weights + weight_count(plan);
  decision.scores = decision.reach + n;
  decision.scales = decision.scores + n;
  decision.broken = reinterpret_cast<std::uint8_t*>(decision.scales + n);
  decision.flagged = decision.broken + n;
  return decision;
}

}  // namespace byzccl::rules
