// SPDX-License-Identifier: MIT
// One row of y = W x: a list of weighted vectors, which may be empty, or an absent row.

#pragma once

#include <cstddef>
#include <span>
#include <vector>

namespace byzccl::cpu {

/// If `divisor` is above 0, y is the sum of the vectors, divided once by `divisor`; otherwise it is
/// their weighted sum. It is then multiplied by `scale`. Without vectors y is zero, which counts
/// like any other value. An absent row, which does not vote, is +inf.
struct Mix {
  std::vector<const void*> x = {};  ///< the vectors with nonzero weight, in rank order
  std::vector<double> weights = {};
  double divisor = 0;
  double scale = 1;
  bool absent = false;

  /// Whether y is a bitwise copy of one vector.
  bool copies() const {
    return x.size() == 1 && weights[0] == 1 && (divisor == 0 || divisor == 1) && scale == 1;
  }
};

/// @param weights  one per vector; each is 0 or 1 if `divides`, which divides by the number of ones
inline Mix make_mix(std::span<const void* const> x, const double* weights, bool divides) {
  Mix mix;
  for (std::size_t i = 0; i < x.size(); ++i) {
    if (weights[i] == 0) continue;
    mix.x.push_back(x[i]);
    mix.weights.push_back(weights[i]);
  }
  if (divides) mix.divisor = static_cast<double>(mix.x.size());
  return mix;
}

}  // namespace byzccl::cpu
