// SPDX-License-Identifier: MIT
// clipped_mean (docs/rules.md, section 3): the plain mean, with outliers scaled down to the median
// norm of the other rows or, in the centered form, pulled toward their mean.

#pragma once

#include <byzccl/rules/define.hpp>
#include <byzccl/rules/guarded_mean.hpp>

namespace byzccl::rules {

struct ClippedMean : DistanceRule {
  static constexpr bool kTakesMany = true;
  static constexpr RuleParameter kCentered{
      .name = "centered",
      .meaning = "1 pulls an outlier toward the mean of the others instead of toward zero",
      .bound = "0 <= centered <= 1",
      .integer = &Rule::centered,
      .fallback = "0"};
  static constexpr std::array kParameters{
      required_f("Byzantine vectors tolerated; no more than f are ever scaled down or left out"),
      GuardedMean::kThreshold, kCentered};
  static constexpr RuleInfo kInfo{
      .name = "clipped_mean",
      .bound = kHonestMajority,
      .advice = "the plain mean with outliers scaled down; against faults, and it learns new data",
      .summary =
          "The mean of the vectors, with each outlier scaled down to the median norm of the "
          "others; without outliers bit for bit the plain mean.",
      .details =
          "It finds outliers as guarded_mean does. A vector whose squared norm is not finite is "
          "left out. In the centered form the weights add up to 1, so it also suits accumulated "
          "gradients and parameters. The rule is this library's own.",
      .parameters = kParameters};

  static void complete(const Rule& rule, Plan& plan) {
    GuardedMean::complete(rule, plan);
    plan.lines = plan.n + 1;
    plan.pulls_outliers = value_of(kCentered, rule, plan, 0, 1) == 1;
    plan.scales_outliers = !plan.pulls_outliers;
  }

  /// The squared norms are line n of D. A row's score is its reach.
  template <class Team, class Index>
  BYZCCL_HD static void select(Team team, const Plan& plan, const InputOf<Index>& in,
                               const Decision& decision) {
    GuardedMean::select(team, plan, in, decision);
    clip_flagged(team, plan, in.D, decision);
  }

  /// Gives the flagged rows their weights. Call it after GuardedMean::leave_out_flagged().
  template <class Team>
  BYZCCL_HD static void clip_flagged(Team team, const Plan& plan, const double* D,
                                     const Decision& decision) {
    if (plan.pulls_outliers) return pull_to_mean(team, plan.n, D, decision);
    scale_to_norm(team, plan.n, D + static_cast<std::size_t>(plan.n) * plan.n, decision);
  }

 private:
  template <class Team>
  BYZCCL_HD static void scale_to_norm(Team team, int n, const double* norms,
                                      const Decision& decision) {
    const int middle = (static_cast<int>(decision.outcome->divisor) - 1) / 2;
    // The iteration for the row of median norm scales all outliers, of which there are at most f.
    team.for_each(n, [=](int median) {
      if (decision.flagged[median] || place(norms, decision.flagged, n, median) != middle) return;
      for (int i = 0; i < n; ++i) {
        if (!decision.flagged[i] || norms[i] == kInfinity) continue;
        decision.weights[i] = norms[i] <= norms[median]
                                  ? 1
                                  : exact_div(exact_sqrt(norms[median]), exact_sqrt(norms[i]));
      }
    });
    team.once([=] {
      int rows = 0;
      bool scaled = false;
      for (int i = 0; i < n; ++i) {
        if (decision.flagged[i] && norms[i] == kInfinity) continue;
        if (decision.flagged[i]) decision.flagged[i] = kScaledDown;
        scaled = scaled || decision.weights[i] != 1;
        ++rows;
      }
      for (int i = 0; i < n && scaled; ++i) {
        decision.weights[i] = exact_div(decision.weights[i], rows);
      }
      decision.outcome->divisor = scaled ? 0 : rows;
    });
  }

  /// Replaces W with each row's squared distance to the mean of the `kept` unflagged rows.
  template <class Team>
  BYZCCL_HD static void measure_from_mean(Team team, int n, int kept, const double* D,
                                          const Decision& decision) {
    double* const squares = decision.weights;
    team.for_each(n, [=](int i) {
      const double* const line = D + static_cast<std::size_t>(i) * n;
      double sum = 0;
      for (int j = 0; j < n; ++j) {
        if (!decision.flagged[j]) sum = exact_add(sum, line[j]);
      }
      squares[i] = decision.reach[i] == kInfinity ? kInfinity : exact_div(sum, kept);
    });
    team.once([=] {
      double sum = 0;
      for (int j = 0; j < n; ++j) {
        if (!decision.flagged[j]) sum = exact_add(sum, squares[j]);
      }
      const double variance = exact_div(sum, 2 * kept);
      for (int i = 0; i < n; ++i)
        squares[i] = squares[i] > variance ? exact_sub(squares[i], variance) : 0;
    });
  }

  template <class Team>
  BYZCCL_HD static void pull_to_mean(Team team, int n, const double* D, const Decision& decision) {
    const int kept = static_cast<int>(decision.outcome->divisor);
    team.once([] {});  // All threads must have read it before any of them goes on.
    if (kept == n) return;
    measure_from_mean(team, n, kept, D, decision);
    double* const weights = decision.weights;
    // `divisor` holds the median until the weights are known.
    team.for_each(n, [=](int i) {
      if (!decision.flagged[i] && place(weights, decision.flagged, n, i) == (kept - 1) / 2)
        decision.outcome->divisor = weights[i];
    });
    team.once([=] {
      const double median = decision.outcome->divisor;
      int rows = 0;
      for (int i = 0; i < n; ++i) rows += weights[i] < kInfinity;
      double pulled = 0;
      for (int i = 0; i < n; ++i) {
        if (!decision.flagged[i]) continue;
        const double share =
            weights[i] <= median ? 1 : exact_div(exact_sqrt(median), exact_sqrt(weights[i]));
        weights[i] = exact_div(share, rows);
        pulled = exact_add(pulled, weights[i]);
      }
      for (int i = 0; i < n; ++i) {
        if (!decision.flagged[i])
          weights[i] = pulled > 0 ? exact_div(exact_sub(1, pulled), kept) : 1;
      }
      decision.outcome->divisor = pulled > 0 ? 0 : kept;
    });
  }
};

}  // namespace byzccl::rules
