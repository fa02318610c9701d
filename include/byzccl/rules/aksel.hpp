// SPDX-License-Identifier: MIT
// aksel (docs/rules.md, section 3): mean of the m unbroken rows nearest to the median of the
// vectors.

#pragma once

#include <byzccl/rules/cge.hpp>

namespace byzccl::rules {

/// Reuses cge's selector. Line n of D holds the distances to the median instead of those to zero.
struct Aksel : Cge {
  static constexpr RuleParameter kM{.name = "m",
                                    .meaning = "vectors averaged, 1 to n - f",
                                    .bound = "1 <= m <= n - f",
                                    .integer = &Rule::m,
                                    .least = 1,
                                    .fallback = "ceil(n / 2)"};
  static constexpr std::array kParameters{optional_f(), kM};
  static constexpr RuleInfo kInfo{
      .name = "aksel",
      .bound = kHonestMajority,
      .advice = "mean of the half nearest to the median of each column; needs no f",
      .summary = "The mean of the vectors nearest to the median of each column.",
      .details =
          "Boussetta, El Mhamdi, Guerraoui, Maurer, Rouault, \"AKSEL: Fast Byzantine SGD\", OPODIS "
          "2020.",
      .parameters = kParameters};

  static void complete(const Rule& rule, Plan& plan) {
    Cge::complete(rule, plan);
    plan.m = value_of(kM, rule, plan, (plan.n + 1) / 2, plan.n - plan.f);
    plan.needs_centre = true;
    plan.window = {WindowKind::kMedian, plan.ranks, (plan.ranks - 1) / 2};
  }
};

}  // namespace byzccl::rules
