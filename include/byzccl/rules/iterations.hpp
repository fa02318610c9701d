// SPDX-License-Identifier: MIT
// Limits on the iterations of iterative rules.

#pragma once

#include <byzccl/error.hpp>
#include <byzccl/rules/define.hpp>
#include <limits>

namespace byzccl::rules {

/// The approximate limit on an iterative rule's multiplications: a few seconds on one core.
inline constexpr std::int64_t kMostIterationWork = std::int64_t{1} << 30;
/// The fixed overhead of an iteration, expressed as additional rows.
inline constexpr std::int64_t kIterationRows = 32;

constexpr RuleParameter iterations(std::string_view meaning, std::string_view fallback) {
  return {.name = "iterations",
          .meaning = meaning,
          .bound = "1 <= iterations <= 2147483647",
          .integer = &Rule::iterations,
          .least = 1,
          .fallback = fallback};
}

/// Returns the rule's number of iterations, each of which measures the distances of all rows to a
/// mix.
/// @throws InvalidArgument if the total work exceeds kMostIterationWork
inline int iterations_of(const RuleParameter& parameter, const Rule& rule, const Plan& plan,
                         int fallback) {
  const int iterations = value_of(parameter, rule, plan, fallback, std::numeric_limits<int>::max());
  const std::int64_t rows = plan.n + kIterationRows;
  BYZCCL_CHECK(iterations <= kMostIterationWork / (rows * rows), row_of(rule.kind).name,
               " needs iterations (n + ", kIterationRows, ")^2 <= ", kMostIterationWork,
               ", got iterations = ", iterations, ", ", numbers_of(plan));
  return iterations;
}

}  // namespace byzccl::rules
