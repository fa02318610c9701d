// SPDX-License-Identifier: MIT
// What a history filter knows of earlier steps, apart from its sketches.

#pragma once

#include <array>
#include <byzccl/rules/grid.hpp>
#include <cstddef>
#include <span>
#include <utility>

namespace byzccl {

/// Names the values of a record as docs/rules.md, section 11, does. Their order is a stored format.
struct HistoryRecord {
  /// The values that precede the distances, for `size` histories.
  static std::size_t count_scalars(int size) { return 2 + 7 * static_cast<std::size_t>(size); }
  static std::size_t count_values(int size) {
    return count_scalars(size) + rules::pair_count(size);
  }

  HistoryRecord(std::span<double> all, std::size_t size)
      : values(all),
        steps(all[0]),
        scale(all[1]),
        noise(all.subspan(2, size)),
        peaks{all.subspan(2 + size, size), all.subspan(2 + 2 * size, size),
              all.subspan(2 + 3 * size, size)},
        weight(peaks.back().end(), size),
        opposed(weight.end(), size),
        biased(opposed.end(), size),
        distances(biased.end(), all.end()) {}

  /// Replaces the lowest peak of a history if `value` is above it.
  void add_peak(int row, double value) const {
    for (const std::span<double> level : peaks) {
      if (value > level[row]) std::swap(value, level[row]);
    }
  }

  const std::span<double> values;
  double& steps;                                 ///< S, the decaying count of the steps
  double& scale;                                 ///< T, the moving average of the typical reach
  const std::span<double> noise;                 ///< e
  const std::array<std::span<double>, 3> peaks;  ///< descending; the last is p
  const std::span<double> weight;                ///< w, the largest recent one
  const std::span<double> opposed;               ///< o
  const std::span<double> biased;                ///< 1 if the rank was biased in its last step
  const std::span<double> distances;             ///< [pairs] between the histories, squared
};

}  // namespace byzccl
