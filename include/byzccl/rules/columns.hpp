// SPDX-License-Identifier: MIT
// Windows of a sorted column (docs/rules.md, sections 2 and 4). The coordinate-wise kernels get
// their index ranges from here, and window_mean() is the complete computation for one column.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/team.hpp>
#include <limits>
#include <type_traits>

namespace byzccl::rules {

/// Consecutive values of a sorted column.
struct Places {
  int first = 0;
  int count = 0;
};

/// The one or two middle values of `rows`.
BYZCCL_HD constexpr Places middle(int rows) { return {(rows - 1) / 2, rows % 2 == 0 ? 2 : 1}; }

/// The values that a trimmed window keeps.
BYZCCL_HD constexpr Places trimmed(const Window& window) {
  return {window.f, window.rows - 2 * window.f};
}

/// The index that decides whether a column is NaN. Non-finite values sort as +inf, so a non-finite
/// value at this index means that there are more than f of them.
BYZCCL_HD constexpr int last_good_place(const Window& window) { return window.rows - 1 - window.f; }

/// Whether the window drops values from its ends until `keep` remain.
BYZCCL_HD constexpr bool is_nearest(WindowKind kind) {
  return kind == WindowKind::kNearestMedian || kind == WindowKind::kNearestUpperMedian ||
         kind == WindowKind::kNearestTrimmed;
}

/// The values whose mean is the centre. Two middle values are averaged as 0.5 a + 0.5 b.
BYZCCL_HD constexpr Places centre_of(const Window& window) {
  switch (window.kind) {
    case WindowKind::kMedian:
    case WindowKind::kNearestMedian:
    case WindowKind::kMajority:
      return middle(window.rows);
    case WindowKind::kNearestUpperMedian:
      return {window.rows / 2, 1};
    case WindowKind::kTrimmed:
    case WindowKind::kNearestTrimmed:
      break;
  }
  return trimmed(window);
}

/// The sign that more than half of the values have, or 0. low <= high are the middle ones.
template <class C>
BYZCCL_HD constexpr C majority(C low, C high) {
  return static_cast<C>((low > 0) - (high < 0));
}

/// The number of values that a nearest window drops, one end at a time. keep <= rows - f, and +inf
/// is never nearer than a finite end, so every +inf is dropped.
BYZCCL_HD constexpr int dropped(const Window& window) { return window.rows - window.keep; }

/// The tie tolerance: how much farther the upper end of a nearest window counts as, relative to
/// |centre| + its distance. It is 0 if the values are unmodified rows, whose ties are exact. Means
/// and their differences are rounded by half an epsilon each. Over the centre, ends and distances
/// this totals at most 2 epsilon of |centre| + distance, and twice that reliably detects ties. An
/// attacker cannot inflate the tolerance, because a distant end does not affect ties between other
/// values.
template <class C>
BYZCCL_HD constexpr C tie_room(WindowKind kind) {
  return kind == WindowKind::kNearestUpperMedian ? 4 * std::numeric_limits<C>::epsilon() : C(0);
}

/// Whether a nearest window drops its lower end. The farther end is dropped, and the upper one on a
/// tie. Each operation is rounded to the values' type. low <= centre <= high up to rounding; low is
/// finite, and high may be +inf. `room` is the window's tie_room().
template <class C>
BYZCCL_HD constexpr bool lower_end_leaves(C low, C high, C centre, C room) {
  C above = high - centre;
  // Skipped without a tolerance, where 0 times a centre that overflowed would give NaN.
  if (room > 0) above = above * (1 + room) + room * (centre < 0 ? -centre : centre);
  return centre - low > above;
}

/// The mean of the values at `places`, summed in ascending order and divided once. `sorted` is any
/// object that supports sorted[i].
template <class Sorted>
BYZCCL_HD auto mean_of(const Places& places, const Sorted& sorted) {
  using C = std::remove_cvref_t<decltype(sorted[0])>;
  C sum = sorted[places.first];
  for (int i = 1; i < places.count; ++i) sum += sorted[places.first + i];
  return sum / static_cast<C>(places.count);
}

/// The value of `window` over a sorted column whose value at last_good_place() is finite. Means are
/// summed in ascending order and divided once, two middle values give 0.5 a + 0.5 b, and kMajority
/// gives a sign.
template <class Sorted>
BYZCCL_HD auto window_mean(const Window& window, const Sorted& sorted) {
  using C = std::remove_cvref_t<decltype(sorted[0])>;
  const Places at = centre_of(window);
  if (window.kind == WindowKind::kMajority) {
    return majority(sorted[at.first], sorted[at.first + at.count - 1]);
  }
  const bool trims = window.kind == WindowKind::kTrimmed;
  const C centre = trims || window.kind == WindowKind::kNearestTrimmed ? mean_of(at, sorted)
                   : at.count == 1                                     ? sorted[at.first]
                                   : C(0.5) * sorted[at.first] + C(0.5) * sorted[at.first + 1];
  if (!is_nearest(window.kind)) return centre;
  const C room = tie_room<C>(window.kind);
  Places kept = {0, window.rows};
  for (int drop = dropped(window); drop > 0; --drop, --kept.count) {
    if (lower_end_leaves(sorted[kept.first], sorted[kept.first + kept.count - 1], centre, room)) {
      ++kept.first;
    }
  }
  return mean_of(kept, sorted);
}

}  // namespace byzccl::rules
