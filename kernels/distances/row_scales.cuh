// SPDX-License-Identifier: MIT
// The factors by which the distance kernels multiply their rows while they load them.

#pragma once

#include <limits>

#include "kernels/launch.hpp"

namespace byzccl::kernels {

template <class C>
__device__ C scale_of(const Scales& scales, int row) {
  const double scale = row < scales.count ? scales.factors[row] : 1;
  return scale < 0 ? std::numeric_limits<C>::quiet_NaN() : static_cast<C>(scale);
}

}  // namespace byzccl::kernels
