// SPDX-License-Identifier: MIT
// Lets outliers pass that several ranks show (docs/rules.md, section 10). A fault stays with its
// rank, whereas a rare sample visits all ranks. The step's budget and the history filter use it.

#pragma once

#include <bit>
#include <byzccl/rules/reach.hpp>
#include <cstdint>

namespace byzccl::rules {

// Like reaches, all sizes here are squared distances.
inline constexpr int kPeakSlack = 4;  ///< An outlier may be 2^4 times its witnesses' peaks.
inline constexpr int kTurns = 3;      ///< A vector may be so many outliers ahead of the others.
inline constexpr int kMaxLead = 2 * kTurns;
/// Corrupt batches also visit all ranks, so 500 times the usual distance is no evidence at first.
inline constexpr double kCeiling = 250000;
inline constexpr int kPullPerDoubling = 4;
inline constexpr double kMaxPull = 160;
inline constexpr int kPeakHalfLife = 512;  ///< in steps
/// A momentum of up to 0.99 fades faster, so this ends only the tail of a lasting fault.
inline constexpr int kTailHalfLife = 64;
inline constexpr int kMaxByte = 255;

/// It has bytes, because a loaded history must fit into the arguments of a kernel. Peaks and tails
/// are values of exponent_of(), or 0. They are absolute sizes, so they stay valid when the
/// ordinary gradients vanish.
struct OutlierHistory {
  std::uint8_t peaks[kMaxVectors] = {};  ///< the largest outliers that were evidence
  std::uint8_t leads[kMaxVectors] = {};  ///< outliers that those of the others have not cancelled
  std::uint8_t tails[kMaxVectors] = {};  ///< what momentum may still hold of a passed outlier
  int steps = 0;                         ///< since the peaks were last halved
  double pull = 0;  ///< steps in which the ordinary gradients agreed, and nothing balanced them
};

/// What a vector has shown in the last decision of this step in which it was an outlier.
struct StepOutlier {
  double passed;          ///< its size if it has passed, or 0
  std::uint8_t peak;      ///< 0 if it is no evidence
  bool is_outlier;        ///< false if there was no such decision
  bool is_above_ceiling;  ///< for Report::above_ceiling
};

/// Returns ceil(log2 size) + 128, limited to the range from 1 to 255.
BYZCCL_HD inline int exponent_of(double size) {
  constexpr int kFractionBits = 52;
  constexpr std::uint64_t kFraction = (std::uint64_t{1} << kFractionBits) - 1;
  const auto rounded_up = (std::bit_cast<std::uint64_t>(size) + kFraction) >> kFractionBits;
  const int exponent = static_cast<int>(rounded_up) - 1023 + 128;
  if (exponent < 1) return 1;
  return exponent > kMaxByte ? kMaxByte : exponent;
}

/// The largest size that is evidence without witnesses.
struct Ceiling {
  double size;
  bool is_given;  ///< The user has chosen it, so witnesses excuse nothing above it.
};

/// @param typical  the largest typical reach of the recent steps
/// @param given    the square of Ballot::ceiling, or 0
BYZCCL_HD inline Ceiling ceiling_of(const OutlierHistory& history, double typical, double given) {
  const auto lift = std::uint64_t{1} << (static_cast<int>(history.pull) / kPullPerDoubling);
  const double factor = given > 0 ? given : exact_mul(kCeiling, static_cast<double>(lift));
  return {exact_mul(factor, typical), given > 0};
}

/// Judges a row that would be altered for its finite `size`.
/// @param vector_of    gives a row's index among all vectors
/// @param was_too_far  whether the row was beyond the limit in the last step too
template <class VectorOf>
BYZCCL_HD StepOutlier judge_outlier(const Plan& plan, const OutlierHistory& history, int row,
                                    VectorOf vector_of, double size, Ceiling ceiling,
                                    bool was_too_far) {
  if (ceiling.size == 0 || ceiling.size == kInfinity) return {};  // Nothing gives a scale.
  const int exponent = exponent_of(size);
  int witnesses = 0;
  for (int j = 0; j < plan.n; ++j) {
    const int peak = history.peaks[vector_of(j)];
    witnesses += j != row && peak > 0 && peak + kPeakSlack >= exponent;
  }
  const bool is_low = size <= ceiling.size;
  // One of f faulty rows thus needs two healthy witnesses, and one odd batch excuses nothing.
  const bool is_witnessed = witnesses > plan.f && (is_low || !ceiling.is_given);
  const bool is_evidence = is_low || is_witnessed;
  const bool passes = is_witnessed && history.leads[vector_of(row)] < (was_too_far ? 1 : kTurns);
  // Under a pull the ceiling may be about to rise, so the user has nothing to do yet.
  const bool may_rise = history.pull > 0 && !ceiling.is_given;
  return {passes ? size : 0, static_cast<std::uint8_t>(is_evidence ? exponent : 0), true,
          !is_evidence && !may_rise};
}

/// Moves the outliers [vectors] of a step into the history, apart from its tails.
/// @param typical, norm  the step's typical reach and median squared norm
template <class Team>
BYZCCL_HD void remember_outliers(Team team, int vectors, int f, double typical, double norm,
                                 const StepOutlier* outliers, OutlierHistory& history) {
  team.for_each(vectors, [&](int i) {
    if (outliers[i].peak > history.peaks[i]) history.peaks[i] = outliers[i].peak;
    if (outliers[i].is_outlier && history.leads[i] < kMaxLead) ++history.leads[i];
    if (history.steps == kPeakHalfLife - 1 && history.peaks[i] > 0) --history.peaks[i];
  });
  team.once([&] {
    // Ordinary gradients that keep pointing one way show that the mean lacks what balances them.
    const bool agree = norm > typical;
    double pull = exact_add(history.pull, agree ? 1 : -2);
    int leading = 0;
    for (int i = 0; i < vectors; ++i) {
      leading += history.leads[i] > 0;
      if (agree && outliers[i].passed > 0)
        pull = exact_sub(pull, exact_div(exact_sqrt(exact_div(outliers[i].passed, norm)), vectors));
    }
    if (pull < 0) pull = 0;
    history.pull = pull < kMaxPull ? pull : kMaxPull;
    history.steps = (history.steps + 1) % kPeakHalfLife;
    // Outliers of f + 1 different vectors cancel, as in Misra and Gries's count of frequent items.
    for (int i = 0; i < vectors && leading > f; ++i) {
      if (history.leads[i] > 0) --history.leads[i];
    }
  });
}

/// Whether `size` is what remains in a vector's momentum of an outlier that has passed.
BYZCCL_HD inline bool is_tail(const OutlierHistory& history, int vector, double size) {
  return size < kInfinity && exponent_of(size) <= history.tails[vector];
}

/// Updates a vector's tail with its `size` in a whole step. Call it before remember_outliers().
/// A tail only falls, whereas a lasting fault makes the momentum grow. So a vector that was beyond
/// the limit in the last step too gets no new tail.
BYZCCL_HD inline void follow_tail(OutlierHistory& history, int vector, const StepOutlier& own,
                                  double size, bool was_too_far) {
  int tail = history.tails[vector];
  if (own.is_outlier && own.passed == 0) tail = 0;
  if (own.passed > 0 && !was_too_far) tail = kMaxByte;
  if (const int bound = exponent_of(size) + 1; bound < tail) tail = bound;
  if (history.steps % kTailHalfLife == kTailHalfLife - 1 && tail > 0) --tail;
  history.tails[vector] = static_cast<std::uint8_t>(tail);
}

}  // namespace byzccl::rules
