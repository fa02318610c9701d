// SPDX-License-Identifier: MIT
// What a history filter knows of earlier steps, apart from its sketches.

#pragma once

#include <algorithm>
#include <array>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/widening.hpp>
#include <cstddef>
#include <cstdint>
#include <span>
#include <utility>

namespace byzccl {

/// Names the values of a record as docs/rules.md, section 11, does. Their order is a stored format.
struct HistoryRecord {
  /// The values that precede the distances, for `size` histories.
  static std::size_t count_scalars(int size) { return 4 + 10 * static_cast<std::size_t>(size); }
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
        outlier_peaks(biased.end(), size),
        leads(outlier_peaks.end(), size),
        too_far(leads.end(), size),
        outlier_steps(all[2 + 10 * size]),
        pull(all[3 + 10 * size]),
        distances(all.subspan(count_scalars(static_cast<int>(size)))) {}

  /// Replaces the lowest peak of a history if `value` is above it.
  void add_peak(int row, double value) const {
    for (const std::span<double> level : peaks) {
      if (value > level[row]) std::swap(value, level[row]);
    }
  }

  /// The values may come from another rank or from a file, so each is limited to its range.
  rules::OutlierHistory outliers() const {
    rules::OutlierHistory history{
        .steps = static_cast<int>(std::min<double>(outlier_steps, rules::kPeakHalfLife - 1)),
        .pull = std::min(pull, rules::kMaxPull)};
    for (std::size_t row = 0; row < leads.size(); ++row) {
      history.peaks[row] =
          static_cast<std::uint8_t>(std::min<double>(outlier_peaks[row], rules::kMaxByte));
      history.leads[row] = static_cast<std::uint8_t>(std::min<double>(leads[row], rules::kMaxLead));
    }
    return history;
  }

  void keep(const rules::OutlierHistory& history) const {
    std::copy_n(history.peaks, outlier_peaks.size(), outlier_peaks.begin());
    std::copy_n(history.leads, leads.size(), leads.begin());
    outlier_steps = history.steps;
    pull = history.pull;
  }

  const std::span<double> values;
  double& steps;                                 ///< S, the decaying count of the steps
  double& scale;                                 ///< T, the moving average of the typical reach
  const std::span<double> noise;                 ///< e
  const std::array<std::span<double>, 3> peaks;  ///< descending; the last is p
  const std::span<double> weight;                ///< w, the largest recent one
  const std::span<double> opposed;               ///< o
  const std::span<double> biased;                ///< 1 if the rank was biased in its last step
  const std::span<double> outlier_peaks;         ///< rules::OutlierHistory::peaks
  const std::span<double> leads;                 ///< rules::OutlierHistory::leads
  const std::span<double> too_far;    ///< 1 if the rank's last ratio was that of a rare sample
  double& outlier_steps;              ///< rules::OutlierHistory::steps
  double& pull;                       ///< rules::OutlierHistory::pull
  const std::span<double> distances;  ///< [pairs] between the histories, squared
};

}  // namespace byzccl
