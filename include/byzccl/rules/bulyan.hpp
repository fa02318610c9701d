// SPDX-License-Identifier: MIT
// bulyan (docs/rules.md, section 3): runs Krum theta = n - 2 f times, each time on the rows not yet
// selected. The combiner then trims the selected rows coordinate-wise.

#pragma once

#include <byzccl/rules/define.hpp>
#include <byzccl/rules/score_bounds.hpp>

namespace byzccl::rules {

inline constexpr Bound kBulyanBound{"n >= 4 f + 3", 4, 3};

struct Bulyan : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "bulyan",
      .bound = kBulyanBound,
      .advice =
          "Krum's choices, trimmed coordinate-wise; for few bad ranks; rank order matters if f <= "
          "2",
      .summary =
          "Krum's choice n - 2 f times, then the coordinate-wise mean of the values nearest to the "
          "median.",
      .details =
          "For f = 1 and 2 the output depends on the order of the ranks, by definition: the last "
          "choices go by the nearest neighbour alone, and two mutually nearest vectors always tie. "
          "El Mhamdi, Guerraoui, Rouault, \"The Hidden Vulnerability of Distributed Learning in "
          "Byzantium\", ICML 2018.",
      .parameters = kParameters};

  static void complete(const Rule& /*rule*/, Plan& plan) {
    const int f = plan.f;
    plan.rows = plan.n - 2 * f;
    plan.combiner = Combiner::kColumns;
    // Only unbroken rows are selected, and they are finite, so no column is NaN for any f.
    plan.window = {WindowKind::kNearestMedian, plan.rows, f,
                   plan.rows > 2 * f ? plan.rows - 2 * f : 1};
  }

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) {
    return (3 * sizeof(double) + 2) * static_cast<std::size_t>(plan.n);
  }

  /// Row k of W selects the winner of round k. The reported scores are those of the first round.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const bool is_bounded = kKeepsBounds<Team> && n > kRowsWithoutBounds;
    double* scores = static_cast<double*>(in.scratch);
    const ScoreBounds bounds{scores + n, scores + 2 * n};                  // NOLINT: n <= 256
    std::uint8_t* gone = reinterpret_cast<std::uint8_t*>(scores + 3 * n);  // NOLINT: n <= 256
    std::uint8_t* last = gone + n;
    team.for_each(n, [=](int i) { gone[i] = decision.broken[i]; });
    int winner = -1;
    for (int k = 0; k < plan.rows; ++k) {
      const int left = n - k;  // includes broken rows
      const int q = left - plan.f - 2 > 1 ? left - plan.f - 2 : 1;
      const auto add_up = [=](int i) {
        const std::size_t line = static_cast<std::size_t>(i) * n;
        return sum_nearest(in.D + line, in.neighbors + line, gone, n, q);
      };
      if (is_bounded && k > 0 && q > 1) {
        team.for_each(n, [=](int i) {
          if (!gone[i]) drop_neighbor(in, n, i, winner, gone, last, bounds);
        });
        winner = take_lowest(team, bounds, gone, n, scores, add_up);
      } else {
        team.for_each(n, [=](int i) {
          scores[i] = gone[i] ? kInfinity : add_up(i);
          if (k > 0) return;
          decision.scores[i] = scores[i];
          if (!is_bounded) return;
          set_bounds(bounds, i, scores[i]);
          last[i] = place_of_neighbor(in.neighbors + static_cast<std::size_t>(i) * n, gone, n, q);
        });
        winner = lowest(team, scores, gone, n);
        team.once([=] { gone[winner] = 1; });
      }
      team.once([=] { decision.weights[static_cast<std::size_t>(k) * n + winner] = 1; });
    }
  }

 private:
  /// Removes one neighbour from the score of row i: `left`, the row that was just selected, or the
  /// farthest counted neighbour if `left` was not counted. last[i] is the position of the farthest
  /// counted neighbour in the row's neighbour list.
  BYZCCL_HD static void drop_neighbor(const Input& in, int n, int i, int left,
                                      const std::uint8_t* gone, std::uint8_t* last,
                                      const ScoreBounds& bounds) {
    const double* line = in.D + static_cast<std::size_t>(i) * n;
    const std::uint8_t* nearest_first = in.neighbors + static_cast<std::size_t>(i) * n;
    const int farthest = nearest_first[last[i]];
    const bool counted = !is_nearer(line, farthest, left);
    take_off(bounds, i, line[counted ? left : farthest]);
    if (counted && left != farthest) return;
    int place = last[i] - 1;
    while (place > 0 && gone[nearest_first[place]]) --place;
    last[i] = static_cast<std::uint8_t>(place);
  }
};

}  // namespace byzccl::rules
