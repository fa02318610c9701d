// SPDX-License-Identifier: MIT
// mda (docs/rules.md, section 3): the n - f unbroken rows of least diameter, with ties going to the
// lexicographically smallest set.
//
// n - f rows of diameter <= t exist exactly when k = f - (broken rows) vertices cover the graph of
// the unbroken pairs with D_ij > t. The least such t is bisected over the bits of a double, which
// order like the values, with both ends kept on values of D: at most 63 searches. Then rows are
// kept in index order, each if a cover by fewer than k rows still exists, and each search lowers k.
// With L(k) rounds for a search (vertex_cover.hpp) that is at most
//     63 L(f) + L(f - 1) + ... + L(0)
// rounds over n rows, for any D: 2^23.7 for f = 31, the largest f allowed.

#pragma once

#include <bit>
#include <byzccl/rules/define.hpp>
#include <byzccl/rules/mda_graph.hpp>

namespace byzccl::rules {

/// The bound allows every valid f for n <= 64.
inline constexpr Bound kMdaBound{"n >= 2 f + 1 and f <= 31", 2, 1, 0, 31};

/// A value in [low, high), halfway between their bit patterns.
BYZCCL_HD inline double between(double low, double high) {
  const std::uint64_t low_bits = low > 0 ? std::bit_cast<std::uint64_t>(low) : 0;
  const std::uint64_t high_bits = std::bit_cast<std::uint64_t>(high);
  return std::bit_cast<double>(low_bits + (high_bits - low_bits) / 2);
}

/// Runs one bisection step: searches for a cover of the current graph, and moves one end of the
/// interval to the distance closest to t on that side.
BYZCCL_HD inline void narrow(int n, const MdaScratch& scratch) {
  MdaState* state = scratch.state;
  CoverGraph graph = whole_graph(n, scratch);
  const bool covered = search_cover(graph, state->k);
  state->rounds = graph.rounds;
  double below = -1;
  double above = kInfinity;
  for (int i = 0; i < n; ++i) {
    if (scratch.below[i] > below) below = scratch.below[i];
    if (scratch.above[i] < above) above = scratch.above[i];
  }
  if (covered) {
    state->high = below;
  } else {
    state->low = above;
  }
}

/// Selects m rows in index order. A row is kept if the graph can still be covered by the k rows
/// that may be dropped.
BYZCCL_HD inline void keep_lowest(int n, int m, const MdaScratch& scratch,
                                  const Decision& decision) {
  CoverGraph graph = whole_graph(n, scratch);
  int k = scratch.state->k;
  int kept = 0;
  for (int i = 0; i < n && kept < m; ++i) {
    if (decision.broken[i] || !is_present(graph, i)) continue;
    const int before = graph.removed;
    const int farther = graph.degree[i];
    bool keep = farther == 0;
    if (!keep && farther <= k) {
      remove_neighbors(graph, i);
      keep = search_cover(graph, k - farther);
      restore(graph, before + (keep ? farther : 0));
    }
    if (keep) {
      decision.weights[i] = 1;
      k -= farther;
      ++kept;
    } else {
      remove_vertex(graph, i);
      --k;
    }
  }
  scratch.state->rounds = graph.rounds;
  decision.outcome->divisor = m;
}

struct Mda : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "mda",
      .bound = kMdaBound,
      .advice = "mean of the n - f vectors that lie closest together; exact, costly for large f",
      .summary = "The mean of the n - f vectors whose largest distance from each other is least.",
      .details =
          "Its work grows as 1.47^f. It is exact, and of sets that are equally wide the first in "
          "lexicographic order is taken. Also known as Brute. El Mhamdi, Guerraoui, Guirguis, "
          "Hoang, Rouault, \"Genuinely Distributed Byzantine Machine Learning\", PODC 2020.",
      .parameters = kParameters,
      .alias = "brute"};

  static void complete(const Rule& /*rule*/, Plan& plan) { plan.m = plan.n - plan.f; }

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) { return mda_bytes(plan.n); }

  /// A row's score is its reach.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const int f = plan.f;
    const int m = plan.m;
    const MdaScratch scratch = mda_scratch_at(n, in.scratch);
    MdaState* state = scratch.state;
    // With t = -1 all pairs are edges, which yields the smallest distance; t = +inf yields the
    // largest.
    connect_farther(team, plan, in.D, decision, -1, scratch);
    team.once([=] {
      *state = {kInfinity, 0, 0, f};
      for (int i = 0; i < n; ++i) {
        state->k -= decision.broken[i];
        if (scratch.above[i] < state->low) state->low = scratch.above[i];
      }
    });
    connect_farther(team, plan, in.D, decision, kInfinity, scratch);
    team.once([=] {
      for (int i = 0; i < n; ++i) {
        if (scratch.below[i] > state->high) state->high = scratch.below[i];
      }
    });
    while (state->low < state->high) {
      connect_farther(team, plan, in.D, decision, between(state->low, state->high), scratch);
      team.once([=] { narrow(n, scratch); });
    }
    connect_farther(team, plan, in.D, decision, state->high, scratch);
    team.once([=] { keep_lowest(n, m, scratch, decision); });
  }
};

}  // namespace byzccl::rules
