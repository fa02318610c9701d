// SPDX-License-Identifier: MIT
// Widens the step's budget for outliers that several ranks show (docs/rules.md, section 10). A
// fault stays with its rank, whereas a rare sample visits all ranks.

#pragma once

#include <byzccl/rules/reach.hpp>
#include <cstdint>

namespace byzccl::rules {

// Like reaches, these three are ratios of squared distances.
inline constexpr double kPeakFactor = 16;
/// Corrupt batches also visit all ranks, so by default no peak excuses 500 times the usual
/// distance.
inline constexpr double kCeiling = 250000;
/// The typical reach is no measure while most gradients are zero but for rounding errors.
inline constexpr double kLastingCeiling = 100;

/// Five large steps do not lift the ceiling: kLastingCeiling * kLastingGrowth^5 < kCeiling.
inline constexpr double kLastingGrowth = 4;
inline constexpr double kLastingDecay = 0.999;
/// Small counts let a new fault overtake the rare samples of its peers soon.
inline constexpr int kMaxCount = 32;
/// More ranks need more witnesses, and so a longer memory.
inline constexpr int kHalfLifePerVector = 64;
inline constexpr int kMaxByte = 255;

/// It has bytes, because a loaded history must fit into the arguments of a kernel.
struct OutlierHistory {
  std::uint8_t peaks[kMaxVectors] = {};   ///< binary logarithms of ratios; 0: no peak
  std::uint8_t counts[kMaxVectors] = {};  ///< of the steps in which the vector was an outlier
  int steps = 0;                          ///< since the peaks were last halved
  double lasting_reach = 0;               ///< follows the typical reach slowly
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
                              VectorOf vector_of, double spent, double typical, StepOutlier& own,
                              double ceiling = kCeiling) {
  if (typical == 0 || typical == kInfinity) return false;
  double ratio = exact_div(spent, typical);
  if (ratio > ceiling && spent > exact_mul(kLastingCeiling, history.lasting_reach))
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
  const auto halves_peaks = [&] { return history.steps + 1 >= kHalfLifePerVector * vectors; };
  team.for_each(vectors, [&](int i) {
    const double ratio = outliers[i].ratio;
    int peak = 0;
    int count = history.counts[i];
    if (ratio > threshold) {
      count += count < kMaxCount;
      double power = 1;
      for (; power < ratio && ratio < kInfinity && peak < kMaxByte; ++peak)
        power = exact_add(power, power);
    }
    if (history.peaks[i] > peak) peak = history.peaks[i];
    if (outliers[i].is_frequent) peak = 0;  // One faulty rank must not excuse the next.
    if (halves_peaks() && peak > 0) --peak;
    history.peaks[i] = static_cast<std::uint8_t>(peak);
    history.counts[i] = static_cast<std::uint8_t>(count);
  });
  team.once([&] {
    bool halves_counts = halves_peaks();
    // A frequent outlier must not erase the count of a second faulty rank.
    for (int i = 0; i < vectors; ++i) {
      if (outliers[i].ratio > threshold && !outliers[i].is_frequent &&
          history.counts[i] >= kMaxCount)
        halves_counts = true;
    }
    for (int i = 0; i < vectors && halves_counts; ++i) history.counts[i] /= 2;
    history.steps = halves_peaks() ? 0 : history.steps + 1;
  });
}

/// Moves the lasting reach towards the last of the typical reaches `recent` [steps]. It begins at
/// their minimum, because a job's first gradients can be far larger than the later ones.
BYZCCL_HD inline void update_lasting_reach(const double* recent, int steps, double& lasting) {
  double reach = recent[steps - 1];
  if (lasting == 0) {
    for (int i = 0; i < steps; ++i) reach = recent[i] < reach ? recent[i] : reach;
    lasting = reach;
    return;
  }
  const double lowest = exact_mul(kLastingDecay, lasting);
  const double highest = exact_mul(kLastingGrowth, lasting);
  if (reach > highest) reach = highest;
  lasting = reach < lowest ? lowest : reach;
}

}  // namespace byzccl::rules
