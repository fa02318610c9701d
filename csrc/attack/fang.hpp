// SPDX-License-Identifier: MIT
// Helpers for Fang's attacks: the largest deviation that Krum accepts, and values beyond the honest
// range of a column. AttackKind::kFangKrum in attack.hpp cites the source.

#pragma once

#include "csrc/attack/gamma.hpp"

namespace byzccl::attacks {

/// How many values of lambda are tried. Each is half of the previous one.
inline constexpr int kFangHalvings = 20;

/// The largest lambda for which Krum can select one of f copies of -lambda sign(mu), or 0 if that
/// is not finite. Needs h >= f + 3.
/// @param geometry  measured along Perturbation::kSign
double fang_bound(const Geometry& geometry, int f);

/// A value beyond the edge of the honest range, against the sign of the mean mu. It lies the
/// fraction u in [0, 1) of the way from that edge to the limit that `scale` sets.
inline double fang_value(double mean, double least, double largest, double scale, double u) {
  if (!(mean > 0) && !(mean < 0)) return mean;
  const double edge = mean > 0 ? least : largest;
  // Moving against the sign of mu leads away from 0 if the edge has the opposite sign.
  const bool outwards = (mean > 0) != (edge > 0);
  return edge + u * ((outwards ? edge * scale : edge / scale) - edge);
}

}  // namespace byzccl::attacks
