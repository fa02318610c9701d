// SPDX-License-Identifier: MIT
// The second stage of a rule, the selector: D [lines, n] -> W [rows, n].

#pragma once

#include <byzccl/rules/all.hpp>
#include <byzccl/rules/reach.hpp>
#include <byzccl/rules/select_pre_aggregated.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

/// Whether the rule itself reads D, regardless of pre-aggregations.
BYZCCL_HD constexpr bool reads_distances(RuleKind kind) {
  bool reads = false;
  with_rule(kind, [&]<class R>(Type<R>) { reads = R::kBasis == Basis::kDistances; });
  return reads;
}

/// Bytes that select() needs besides the decision; may be 0.
BYZCCL_HD inline std::size_t select_scratch_bytes(const Plan& plan) {
  std::size_t bytes = pre_aggregation_bytes(plan);
  with_rule(plan.kind, [&]<class R>(Type<R>) {
    if constexpr (R::kBasis == Basis::kDistances) {
      bytes += neighbor_bytes(plan.n) * (plan.n > kMaxVectors ? 2 : 1) + R::scratch_bytes(plan);
    }
  });
  return bytes;
}

/// Fills `decision` by a rule that reads D, ignoring pre-aggregations. An Index holds the number of
/// a row.
template <class Team, class Index = std::uint8_t>
BYZCCL_ALWAYS_INLINE void select_by_distance(Team team, const Plan& plan,
                                             const Distances& distances, const Decision& decision,
                                             void* scratch) {
  const int rows = plan.rows;
  team.for_each(rows * plan.n, [=](int k) { decision.weights[k] = 0; });
  team.once([=] {
    *decision.outcome = {};
    decision.outcome->rows = rows;
  });
  Index* neighbors = static_cast<Index*>(scratch);
  sort_neighbors(team, plan.n, distances.D, neighbors);
  if (!find_broken(team, plan, distances, neighbors, decision)) {
    constexpr int kNormsOfTwo = 2 * 2;  // They follow the distances.
    if (plan.keeps_finite_row && select_finite_row(team, distances.D + kNormsOfTwo, decision))
      return;
    if (!find_broken_beyond_float32(team, plan, distances, neighbors, decision)) {
      fail_closed(team, plan, decision, Failure::kTooManyBroken);
      return;
    }
  }
  const InputOf<Index> in{distances.D, neighbors, neighbors + neighbor_bytes(plan.n)};
  with_rule(plan.kind, [&]<class R>(Type<R>) {
    if constexpr (R::kBasis == Basis::kDistances && (sizeof(Index) == 1 || R::kTakesMany)) {
      R::select(team, plan, in, decision);
    }
  });
}

/// Fills `decision` by the plan's rule; requires plan.rows > 0, and n <= kMaxVectors if it reads D.
///
/// All arithmetic is float64, in an order that depends only on n, so the same D gives the same
/// decision on every device. If the rule averages a set, W holds only 0 and 1, and outcome->divisor
/// is the size of the (first) set. The same holds if each row of W averages whole buckets of equal
/// size. Otherwise the divisor is 0, and each row of W holds weights or selects one row. The first
/// outcome->rows rows of W are present, and one without weights yields zeros. The others are
/// absent.
///
/// @param scratch  select_scratch_bytes(plan) bytes, 8-byte aligned
template <class Team>
BYZCCL_ALWAYS_INLINE void select(Team team, const Plan& plan, const Distances& distances,
                                 const Decision& decision, void* scratch) {
  if (plan.has_pre_aggregations()) {
    void* own = static_cast<std::uint8_t*>(scratch) + pre_aggregation_bytes(plan);
    const auto rule = [=](const Plan& inner, const Distances& mixed, const Decision& given) {
      select_by_distance(team, inner, mixed, given, own);
    };
    select_pre_aggregated(team, plan, reads_distances(plan.kind), distances, decision, scratch,
                          rule);
    return;
  }
  if (reads_distances(plan.kind)) {
    select_by_distance(team, plan, distances, decision, scratch);
    return;
  }
  team.once([=] {
    *decision.outcome = {};
    decision.outcome->rows = plan.rows;
  });
  Mean::select(team, plan, {}, decision);
}

}  // namespace byzccl::rules
