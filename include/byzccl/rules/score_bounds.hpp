// SPDX-License-Identifier: MIT
// Tracks scores over rounds that each remove one row, without summing them again in every round.
//
// A score is a sum in a specified order, which determines its last bits. Subtracting a row's term
// would round differently. So only bounds on each score are carried between rounds, and a score is
// recomputed if its bounds overlap another row's.

#pragma once

#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/order.hpp>
#include <cstdint>

namespace byzccl::rules {

/// Whether a team keeps bounds. It is false for a team whose kernels are already too large.
template <class Team>
inline constexpr bool kKeepsBounds = true;

/// Up to this many rows, adding up all scores takes no longer than keeping bounds on them.
inline constexpr int kRowsWithoutBounds = 8;

/// The score of row i lies in [least[i], most[i]], arrays of n entries.
struct ScoreBounds {
  double* least;
  double* most;
};

/// Sets the bounds around a freshly computed score. They hold for up to kMaxVectors subtractions: a
/// sum of m numbers >= 0 has a relative error of at most (m - 1) 2^-53, and each subtraction adds
/// at most 2^-53 of the first sum. The total is below 2^10 2^-53 on either side.
BYZCCL_HD inline void set_bounds(const ScoreBounds& bounds, int i, double score) {
  const bool finite = score < kInfinity;
  const double error = exact_mul(0x1p-43, score);
  bounds.least[i] = finite ? exact_sub(score, error) : 0;
  bounds.most[i] = exact_add(score, error);
}

/// Subtracts the term `share` from the bounds of row i.
BYZCCL_HD inline void take_off(const ScoreBounds& bounds, int i, double share) {
  if (share == kInfinity) return;  // the bounds are [0, inf] and remain valid
  bounds.least[i] = bounds.least[i] > share ? exact_sub(bounds.least[i], share) : 0;
  bounds.most[i] = exact_sub(bounds.most[i], share);
}

/// Sets the bounds of a removed row so that it sorts last.
BYZCCL_HD inline void put_last(const ScoreBounds& bounds, int i) {
  bounds.least[i] = kInfinity;
  bounds.most[i] = kInfinity;
}

inline constexpr std::uint8_t kUnknownPlace = 255;

/// Writes to places [n] how many scores precede each row's, or kUnknownPlace if the row's bounds
/// overlap another row's. Position 255 equals kUnknownPlace, so it also counts as unknown.
template <class Team>
BYZCCL_HD void find_places(Team team, const ScoreBounds& bounds, int n, std::uint8_t* places) {
  team.for_each(n, [=](int i) {
    int before = 0;
    int not_behind = 0;  // includes row i itself
    for (int j = 0; j < n; ++j) {
      before += bounds.most[j] < bounds.least[i];
      not_behind += bounds.least[j] <= bounds.most[i];
    }
    places[i] = not_behind == before + 1 ? static_cast<std::uint8_t>(before) : kUnknownPlace;
  });
}

inline void find_places(Solo /*team*/, const ScoreBounds& bounds, int n, std::uint8_t* places) {
  std::uint8_t order[kMaxVectors];
  sort_line(bounds.least, n, -1, order);
  double most = -kInfinity;  // largest upper bound of the preceding rows
  for (int k = 0; k < n; ++k) {
    const int i = order[k];
    const bool overlaps =
        bounds.least[i] <= most || (k + 1 < n && bounds.least[order[k + 1]] <= bounds.most[i]);
    places[i] = overlaps ? kUnknownPlace : static_cast<std::uint8_t>(k);
    if (bounds.most[i] > most) most = bounds.most[i];
  }
}

/// Returns the remaining row of lowest score, with ties going to the lower index, and marks it in
/// `gone`.
/// @param scores  [n] is overwritten
/// @param add_up  computes the score of a row
template <class Team, class AddUp>
BYZCCL_HD int take_lowest(Team team, const ScoreBounds& bounds, std::uint8_t* gone, int n,
                          double* scores, AddUp&& add_up) {
  const int first = lowest(team, bounds.least, gone, n);
  const double most = bounds.most[first];
  team.once([=] { gone[first] = 1; });
  const int second = lowest(team, bounds.least, gone, n);
  if (second < 0 || bounds.least[second] > most) return first;
  team.once([=] { gone[first] = 0; });
  team.for_each(n, [=](int i) {
    scores[i] = kInfinity;
    if (gone[i] || bounds.least[i] > most) return;
    scores[i] = add_up(i);
    set_bounds(bounds, i, scores[i]);
  });
  const int winner = lowest(team, scores, gone, n);
  team.once([=] { gone[winner] = 1; });
  return winner;
}

}  // namespace byzccl::rules
