// SPDX-License-Identifier: MIT
// Random projections, by which a rank checks a weighted sum of vectors without having the vectors.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>

namespace byzccl::integrity {

struct Projection {
  double along = 0;    ///< r . x
  double squares = 0;  ///< x . x
};

/// Projects on a vector r whose elements lie in [-1, 1). Without the seed they cannot be
/// distinguished from independent uniform values.
class Projector {
 public:
  explicit Projector(std::uint64_t seed) : seed_(seed) {}

  /// @param number  selects r; each number gives a different vector
  Projection operator()(std::uint64_t number, const void* x, std::int64_t d, DType dtype) const;
  std::uint64_t seed() const { return seed_; }

 private:
  const std::uint64_t seed_;
};

/// How far r . y may be from sum_j w_j (r . x_j), where y [d] is the sum of w_j x_j as byzccl
/// computes it. With A = sum_j |w_j| ||x_j||, the unit roundoffs u of the dtype and v of the sums,
/// and m = d / 1024 + 128:
///
///     6 ((u + (n + 4) v) A + t sqrt(d)) + 2 m 2^-53 sqrt(d) (A + ||y||)
///
/// Each of n products and sums, a division and a scale round by a factor of at most 1 + v, storing
/// by 1 + u or by half of the smallest number t. So y = sum_j w_j x_j + e, and the first bracket
/// bounds ||e||. e does not depend on r, so |r . e| > 6 ||e|| has a probability of at most
/// 2 exp(-6^2 / 2) = 3e-8 (Hoeffding). The last term bounds the rounding of the projections.
///
/// If y has another error e, r . e has a density of at most sqrt(1/2) / ||e|| (Ball 1986: sections
/// of the cube). So it stays within this bound T with a probability of at most sqrt(2) T / ||e||.
///
/// @param A       as above
/// @param y_norm  ||y||
double rounding_bound(DType dtype, int n, std::int64_t d, double A, double y_norm);

}  // namespace byzccl::integrity
