// SPDX-License-Identifier: MIT
// centered_clipping (docs/rules.md, section 3): each unbroken row pulls the previous output v by at
// most tau. In terms of weights, v is an extra row after the n rows.

#pragma once

#include <byzccl/rules/iterations.hpp>
#include <byzccl/rules/mix.hpp>

namespace byzccl::rules {

struct CenteredClippingScratch {
  double S;     ///< spread of the mix
  double own;   ///< weight of v
  double left;  ///< 1 - sum g / n: the factor by which an iteration scales the old weights
};

/// Writes to distance [n] the squared distance of each row to the mix of the rows and v, or +inf
/// for broken rows. t [n] is scratch. Zero weights are skipped, because the distances of v may be
/// infinite if it has no weight.
template <class Team>
BYZCCL_HD void measure_centre(Team team, const Plan& plan, const double* D,
                              const Decision& decision, CenteredClippingScratch* state, double* t,
                              double* distance) {
  const int n = plan.n;
  const double* a = decision.weights;
  const double* to_v = D + static_cast<std::size_t>(n) * n;
  const double own = state->own;
  const auto with_v = [own](double sum, double term) {
    return own != 0 ? exact_add(sum, exact_mul(own, term)) : sum;
  };
  mix_pulls(team, D, a, n,
            [=](int i, double pull) { t[i] = decision.broken[i] ? 0 : with_v(pull, to_v[i]); });
  team.once([=] { state->S = with_v(mix_spread(t, a, n), mix_pull(to_v, a, n)); });
  team.for_each(n, [=](int i) {
    distance[i] = decision.broken[i] ? kInfinity : mix_distance(t[i], state->S);
  });
}

struct CenteredClipping : DistanceRule {
  static constexpr RuleParameter kTau{.name = "tau",
                                      .meaning = "how far one vector can pull, > 0",
                                      .bound = "tau > 0",
                                      .real = &Rule::tau,
                                      .above = true};
  static constexpr RuleParameter kIterations = iterations("times that all vectors pull", "1");
  static constexpr std::array kParameters{kTau, optional_f(), kIterations};
  static constexpr RuleInfo kInfo{
      .name = "centered_clipping",
      .bound = kHonestMajority,
      .advice =
          "the previous output, pulled by each vector at most tau far; for workers with momentum",
      .summary = "The previous output, moved towards each vector by at most tau / n.",
      .details =
          "Every broken vector counts, but pulls nothing. Where there is no previous output, it is "
          "zero. Karimireddy, He, Jaggi, \"Learning from History for Byzantine Robust "
          "Optimization\", ICML 2021.",
      .parameters = kParameters,
      .needs_previous = true};

  static void complete(const Rule& rule, Plan& plan) {
    plan.iterations = iterations_of(kIterations, rule, plan, 1);
    plan.pull = *rule.tau;
    plan.lines = plan.n + 1;
  }

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) {
    return sizeof(CenteredClippingScratch) + 2 * sizeof(double) * static_cast<std::size_t>(plan.n);
  }

  /// A row's score is its squared distance to the output.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const double tau = plan.pull;
    CenteredClippingScratch* state = static_cast<CenteredClippingScratch*>(in.scratch);
    double* t = reinterpret_cast<double*>(state + 1);
    double* g = t + n;
    if (n == 1) {  // a single row is returned unchanged
      team.once([=] {
        decision.weights[0] = 1;
        decision.scores[0] = 0;
      });
      return;
    }
    team.once([=] { state->own = 1; });
    for (int k = 0; k < plan.iterations; ++k) {
      measure_centre(team, plan, in.D, decision, state, t, g);
      team.for_each(n, [=](int i) {
        const double distance = exact_sqrt(g[i]);
        g[i] = distance > tau ? exact_div(tau, distance) : 1;  // 0 for an infinite distance
      });
      team.once([=] {
        double sum = 0;
        for (int i = 0; i < n; ++i) sum = exact_add(sum, g[i]);
        state->left = exact_sub(1, exact_div(sum, n));
        state->own = exact_mul(state->own, state->left);
      });
      team.for_each(n, [=](int i) {
        decision.weights[i] =
            exact_add(exact_mul(decision.weights[i], state->left), exact_div(g[i], n));
      });
    }
    measure_centre(team, plan, in.D, decision, state, t, decision.scores);
    team.once([=] { decision.outcome->previous_weight = state->own; });
  }
};

}  // namespace byzccl::rules
