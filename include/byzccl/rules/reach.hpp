// SPDX-License-Identifier: MIT
// Which rows may take part (docs/rules.md, section 1): reach, broken rows, and failing closed.

#pragma once

#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/order.hpp>
#include <cfloat>

namespace byzccl::rules {

/// A row is broken if its reach exceeds kFarOut M. Distances are squared, so that is 10,000 times
/// farther away than n - f rows are from each other.
inline constexpr double kFarOut = 1e8;

/// The largest reach that counts as finite. Each unbroken row is within this reach of n - f rows,
/// so unbroken rows are at most 4 times as far from each other, and sums over `most` of them stay
/// finite. For types other than float64 the limit is lower, because distances may overflow in
/// float32.
BYZCCL_HD constexpr double longest_reach(DType dtype, int most = kMaxVectors) {
  if (dtype == DType::kFloat64) return DBL_MAX / (8 * most);
  return static_cast<double>(FLT_MAX) / 8;
}

/// Marks every row as broken and selects nothing, so that the combiner writes NaN.
template <class Team>
BYZCCL_HD void fail_closed(Team team, const Plan& plan, const Decision& decision, Failure failure) {
  const int n = plan.n;
  team.for_each(n, [=](int i) {
    decision.broken[i] = 1;
    decision.flagged[i] = 1;
    decision.scores[i] = kInfinity;
  });
  team.for_each(plan.rows * plan.ranks, [=](int k) { decision.weights[k] = 0; });
  team.once([=] {
    decision.outcome->failure = failure;
    decision.outcome->divisor = 0;
  });
}

/// Sets reach, M, broken, flagged (= broken) and scores (= reach, +inf for broken rows). Returns
/// false if M is infinite.
///
/// The reach r_i is the (n-f-1)-th smallest D_ij with j != i, or 0 if n-f-1 = 0. A reach above
/// longest_reach() counts as infinite. M is the (n-f)-th smallest of the r_i.
template <class Team, class Index>
BYZCCL_HD bool find_broken(Team team, const Plan& plan, const Distances& distances,
                           const Index* neighbors, const Decision& decision) {
  const int n = plan.n;
  const int others = n - plan.f - 1;
  const double* const D = distances.D;
  const double longest =
      longest_reach(distances.dtype, sizeof(Index) == 1 ? kMaxVectors : kMaxCpuVectors);
  team.for_each(n, [=](int i) {
    const std::size_t line = static_cast<std::size_t>(i) * n;
    const double reach = others == 0 ? 0.0 : D[line + neighbors[line + others - 1]];
    decision.reach[i] = reach <= longest ? reach : kInfinity;
    decision.broken[i] = 0;
  });
  team.for_each(n, [=](int i) {
    if (place(decision.reach, decision.broken, n, i) == others) {
      decision.outcome->typical_reach = decision.reach[i];
    }
  });
  const double M = decision.outcome->typical_reach;
  team.for_each(n, [=](int i) {
    const double reach = decision.reach[i];
    const bool broken = reach == kInfinity || reach > exact_mul(kFarOut, M);
    decision.broken[i] = broken;
    decision.flagged[i] = broken;
    decision.scores[i] = broken ? kInfinity : reach;
  });
  return M < kInfinity;
}

/// Like find_broken(), after that has returned false. If most rows are huge, their reaches have the
/// limit of float64. Otherwise the huge rows are broken, although there are more than f of them.
template <class Team, class Index>
BYZCCL_HD bool find_broken_beyond_float32(Team team, const Plan& plan, const Distances& distances,
                                          const Index* neighbors, const Decision& decision) {
  // Only this rule has the norms. A kernel for another one thus compiles none of this.
  if (plan.kind != RuleKind::kClippedMean || !plan.has_wide_distances) return false;
  if (!find_broken(team, plan, {distances.D, DType::kFloat64}, neighbors, decision)) return false;
  const int n = plan.n;
  const double* const norms = distances.D + static_cast<std::size_t>(n) * n;
  const auto is_huge = [=](int i) { return norms[i] > longest_reach(DType::kFloat32) / kFarOut; };
  int huge = 0;
  for (int i = 0; i < n; ++i) huge += is_huge(i);
  if (2 * huge > n) return true;
  team.for_each(n, [=](int i) {
    decision.broken[i] = decision.flagged[i] = is_huge(i);
    decision.reach[i] = decision.scores[i] = is_huge(i) ? kInfinity : 0;
  });
  team.once([=] { decision.outcome->typical_reach = 0; });
  return true;
}

/// A loss scaler raises its scale until some rank overflows, and must then get NaN. Gradients
/// without a scaler have much smaller squared norms than this.
inline constexpr double kLeastScaledSquares = 1e6;

/// Selects the finite one of two rows, which takes no majority. Returns false if both or none are
/// finite, or if a loss scaler explains the overflow.
/// @param norms  [2] squared
template <class Team>
BYZCCL_HD bool select_finite_row(Team team, const double* norms, const Decision& decision) {
  const int kept = is_finite(norms[0]) ? 0 : 1;
  if (is_finite(norms[1 - kept]) || !(norms[kept] < kLeastScaledSquares)) return false;
  team.once([=] {
    decision.weights[kept] = decision.outcome->divisor = 1;
    decision.reach[kept] = decision.scores[kept] = decision.outcome->typical_reach = 0;
    decision.broken[kept] = decision.flagged[kept] = 0;
  });
  return true;
}

}  // namespace byzccl::rules
