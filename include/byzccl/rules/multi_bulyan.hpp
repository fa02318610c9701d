// SPDX-License-Identifier: MIT
// multi_bulyan (docs/rules.md, section 3): t = n - 2 f - 2 rounds of Multi-Krum, each with one row
// fewer. Neighbours are chosen only once. The combiner then trims the means coordinate-wise.

#pragma once

#include <byzccl/rules/bulyan.hpp>
#include <byzccl/rules/score_bounds.hpp>

namespace byzccl::rules {

/// Sums a line of D, in ascending order, over the `count` nearest unbroken rows, skipping those
/// that were already removed.
BYZCCL_HD inline double sum_remaining(const double* line, const std::uint8_t* nearest_first,
                                      const std::uint8_t* broken, const std::uint8_t* gone, int n,
                                      int count) {
  double sum = 0;
  for (int k = 0; k < n - 1 && count > 0; ++k) {
    const int j = nearest_first[k];
    if (broken[j]) continue;
    if (!gone[j]) sum = exact_add(sum, line[j]);
    --count;
  }
  return sum;
}

struct MultiBulyan : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "multi_bulyan",
      .bound = kBulyanBound,
      .advice =
          "Multi-Krum's means of ever fewer vectors, trimmed coordinate-wise; Garfield's bulyan",
      .summary =
          "Multi-Krum's mean of ever fewer vectors, then in each coordinate the values nearest to "
          "the "
          "median.",
      .details =
          "It is what Garfield calls bulyan. El Mhamdi, Guerraoui, Rouault, \"Fast and Robust "
          "Distributed Learning in High Dimension\", SRDS 2020.",
      .parameters = kParameters};

  static void complete(const Rule& /*rule*/, Plan& plan) {
    const int f = plan.f;
    plan.q = plan.n - f - 2;
    plan.rows = plan.n - 2 * f - 2;
    plan.combiner = Combiner::kColumns;
    plan.window = {WindowKind::kNearestUpperMedian, plan.rows, f, plan.rows - 2 * f};
  }

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) {
    return 3 * (sizeof(double) + 1) * static_cast<std::size_t>(plan.n);
  }

  /// Row k of W has ones at the rows selected in round k; their sum is divided once by their
  /// number. The reported scores are those of the first round.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const int q = plan.q;
    const bool is_bounded = kKeepsBounds<Team> && n > kRowsWithoutBounds;
    double* scores = static_cast<double*>(in.scratch);
    const ScoreBounds bounds{scores + n, scores + 2 * n};                  // NOLINT: n <= 256
    std::uint8_t* gone = reinterpret_cast<std::uint8_t*>(scores + 3 * n);  // NOLINT: n <= 256
    std::uint8_t* farthest = gone + n;    // each row's q-th neighbour
    std::uint8_t* places = farthest + n;  // each score's position, if the bounds determine it
    team.for_each(n, [=](int i) {
      gone[i] = decision.broken[i];
      places[i] = kUnknownPlace;
    });
    for (int k = 0; k < plan.rows; ++k) {
      const int count = q - k;
      if (is_bounded && k > 0) find_places(team, bounds, n, places);
      team.for_each(n, [=](int i) {
        const std::size_t line = static_cast<std::size_t>(i) * n;
        scores[i] = gone[i]                      ? kInfinity
                    : places[i] != kUnknownPlace ? bounds.least[i]
                                                 : sum_remaining(in.D + line, in.neighbors + line,
                                                                 decision.broken, gone, n, q);
        if (k == 0) decision.scores[i] = scores[i];
      });
      double* row = decision.weights + static_cast<std::size_t>(k) * n;
      team.for_each(n, [=](int i) {
        if (gone[i]) return;
        const int before = places[i] != kUnknownPlace ? places[i] : place(scores, gone, n, i);
        row[i] = before < count ? 1 : 0;
      });
      const int winner = lowest(team, scores, gone, n);
      if (!is_bounded) {
        team.once([=] { gone[winner] = 1; });
        continue;
      }
      // Remove the winner, and subtract its distance from the scores of rows that counted it.
      team.for_each(n, [=](int i) {
        const double* line = in.D + static_cast<std::size_t>(i) * n;
        const std::uint8_t* nearest_first = in.neighbors + static_cast<std::size_t>(i) * n;
        if (k == 0) {
          farthest[i] = nearest_first[place_of_neighbor(nearest_first, decision.broken, n, q)];
        }
        if (gone[i] || i == winner) {
          gone[i] = 1;
          put_last(bounds, i);
          return;
        }
        if (places[i] == kUnknownPlace) set_bounds(bounds, i, scores[i]);
        if (!is_nearer(line, farthest[i], winner)) take_off(bounds, i, line[winner]);
      });
    }
    team.once([=] { decision.outcome->divisor = q; });
  }
};

}  // namespace byzccl::rules
