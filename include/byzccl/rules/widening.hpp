// SPDX-License-Identifier: MIT
// Widens the step's budget for outliers that several ranks show (docs/rules.md, section 10). A
// fault stays with its rank, whereas a rare sample visits all ranks.

#pragma once

#include <byzccl/rules/reach.hpp>
#include <cstdint>

namespace byzccl::rules {

// Like reaches, these four are ratios of squared distances.
inline constexpr double kPeakFactor = 16;
/// Corrupt batches also visit all ranks, so no peak excuses 500 times the usual distance.
inline constexpr double kCeiling = 250000;
/// After so sudden a fall of the typical reach, most gradients are zero but for rounding errors.
inline constexpr double kCollapse = 1e4;
inline constexpr double kCeilingAfterCollapse = 100;

inline constexpr double kCollapseDecay = 0.999;
inline constexpr int kCountHalfLife = 32;
/// More ranks need more witnesses, and so a longer memory.
inline constexpr int kPeakHalfLifePerVector = 64;
inline constexpr int kMaxByte = 255;

/// It has bytes, because a loaded history must fit into the arguments of a kernel.
struct OutlierHistory {
  std::uint8_t peaks[kMaxVectors] = {};   ///< binary logarithms of ratios; 0: no peak
  std::uint8_t counts[kMaxVectors] = {};  ///< of the steps in which the vector was an outlier
  int steps = 0;                          ///< since the peaks were last halved
  double collapsed_reach = 0;             ///< the typical reach before its last collapse
};

/// What one vector has shown in the buckets of this step in which the budget did not cover it.
struct StepOutlier {
  double ratio;      ///< the largest spending over the typical reach; infinite above the ceiling
  double widening;   ///< the factor on the budget by which it has passed, or 0
  bool is_frequent;  ///< whether it is an outlier far more often than its peers
};

/// Returns the f-th largest of the other rows' values. For one of f faulty rows, that is at most
/// the value of a healthy row.
template <class VectorOf>
BYZCCL_HD int shared_by_peers(const Plan& plan, const std::uint8_t* values, int row,
                              VectorOf vector_of) {
  int shared = 0;
  for (int bit = (kMaxByte + 1) / 2; bit > 0; bit /= 2) {
    int peers = 0;
    for (int j = 0; j < plan.n; ++j) peers += j != row && values[vector_of(j)] >= shared + bit;
    if (peers >= plan.f) shared += bit;
  }
  return shared;
}

/// Notes a flagged row that the budget does not cover, and returns whether it passes all the same.
/// @param vector_of  gives a row's index among all vectors
template <class VectorOf>
BYZCCL_HD bool passes_widened(const Plan& plan, const OutlierHistory& history, int row,
                              VectorOf vector_of, double spent, double typical, StepOutlier& own) {
  if (typical == 0 || typical == kInfinity) return false;
  double ratio = exact_div(spent, typical);
  if (ratio > kCeiling && spent > exact_mul(kCeilingAfterCollapse, history.collapsed_reach))
    ratio = kInfinity;
  if (ratio > own.ratio) own.ratio = ratio;
  own.is_frequent = history.counts[vector_of(row)] >
                    3 * shared_by_peers(plan, history.counts, row, vector_of) + 4;
  const int peak = shared_by_peers(plan, history.peaks, row, vector_of);
  double limit = kPeakFactor;
  for (int i = 0; i < peak; ++i) limit = exact_add(limit, limit);
  if (own.is_frequent || peak == 0 || ratio > limit) return false;
  own.widening = exact_div(limit, plan.threshold);
  return true;
}

/// Moves the outliers [vectors] of a step into the history.
template <class Team>
BYZCCL_HD void remember_outliers(Team team, int vectors, double threshold,
                                 const StepOutlier* outliers, OutlierHistory& history) {
  const auto halves_peaks = [&] { return history.steps + 1 >= kPeakHalfLifePerVector * vectors; };
  team.for_each(vectors, [&](int i) {
    const double ratio = outliers[i].ratio;
    int peak = 0;
    int count = history.counts[i];
    if (ratio > threshold) {
      count += count < kMaxByte;
      double power = 1;
      for (; power < ratio && ratio < kInfinity && peak < kMaxByte; ++peak)
        power = exact_add(power, power);
    }
    if (history.peaks[i] > peak) peak = history.peaks[i];
    if (outliers[i].is_frequent) peak = 0;  // One faulty rank must not excuse the next.
    if (halves_peaks() && peak > 0) --peak;
    if ((history.steps + 1) % kCountHalfLife == 0) count /= 2;
    history.peaks[i] = static_cast<std::uint8_t>(peak);
    history.counts[i] = static_cast<std::uint8_t>(count);
  });
  team.once([&] { history.steps = halves_peaks() ? 0 : history.steps + 1; });
}

/// Takes the median of the recent typical reaches before and after a step.
BYZCCL_HD inline void remember_collapse(double before, double after, OutlierHistory& history) {
  history.collapsed_reach = before > exact_mul(kCollapse, after)
                                ? before
                                : exact_mul(kCollapseDecay, history.collapsed_reach);
}

}  // namespace byzccl::rules
