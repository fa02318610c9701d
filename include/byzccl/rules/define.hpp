// SPDX-License-Identifier: MIT
// The building blocks of a rule's header: shared bounds and parameters, and defaults for what a
// header omits. CONTRIBUTING.md shows how to use them.

#pragma once

#include <array>
#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/order.hpp>
#include <cstddef>
#include <cstdint>
#include <string>
#include <string_view>

namespace byzccl::rules {

inline constexpr Bound kNonEmpty{"n >= 1", 0, 1};
inline constexpr Bound kHonestMajority{"n >= 2 f + 1", 2, 1};

using RuleParameter = ParameterInfo<Rule>;

constexpr RuleParameter required_f(std::string_view meaning = "Byzantine vectors tolerated") {
  return {.name = "f", .meaning = meaning, .bound = "f >= 0", .integer = &Rule::f};
}

/// An f that defaults to the largest value that n >= 2 f + 1 allows.
constexpr RuleParameter optional_f(std::string_view meaning = "Byzantine vectors tolerated") {
  return {.name = "f",
          .meaning = meaning,
          .bound = "f >= 0",
          .integer = &Rule::f,
          .fallback = "floor((n - 1) / 2)"};
}

/// A selector's input besides its plan.
template <class Index>
struct InputOf {
  const double* D;         ///< [lines, n] as in Distances::D
  const Index* neighbors;  ///< [n, n] sort_neighbors() of D
  void* scratch;           ///< the rule's own scratch_bytes(plan) bytes, 8-byte aligned
};
using Input = InputOf<std::uint8_t>;

/// The basis on which a rule decides.
enum class Basis : std::uint8_t {
  kNothing,    ///< it takes every vector
  kDistances,  ///< it selects rows by D
  kColumns,    ///< it has no selector: the combiner treats each column separately
};

/// A rule that selects rows by D. Its header adds `kInfo` and `select`, and may replace the rest.
struct DistanceRule {
  static constexpr Basis kBasis = Basis::kDistances;
  /// Whether the rule takes up to kMaxCpuVectors on the CPU. Its work must then grow no faster than
  /// n^2 log n, and its selector must accept InputOf<std::uint16_t>.
  static constexpr bool kTakesMany = false;

  /// Completes `plan`, whose n and f are already set.
  /// @throws InvalidArgument if a parameter exceeds what n and f allow
  static void complete(const Rule& /*rule*/, Plan& /*plan*/) {}

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& /*plan*/) { return 0; }
};

/// A coordinate-wise rule, which takes a window of each sorted column. Its header adds `kInfo`.
template <WindowKind kWindow>
struct ColumnRule {
  static constexpr Basis kBasis = Basis::kColumns;
  static constexpr bool kTakesMany = true;

  static void complete(const Rule& /*rule*/, Plan& plan) {
    plan.rows = 0;
    plan.combiner = Combiner::kColumns;
    plan.window = {kWindow, plan.n, plan.f, plan.n - plan.f};
  }
};

/// An integer parameter of `rule`, or `fallback` if it is omitted.
/// @throws InvalidArgument if it is above `most`, the upper end of its bound
int value_of(const RuleParameter& parameter, const Rule& rule, const Plan& plan, int fallback,
             int most);

/// Returns text such as "n = 4, f = 1" for messages. After bucketing it includes the original n.
std::string numbers_of(const Plan& plan);

/// Returns C(n, f) for 2 f <= n, or some number above `most` if C(n, f) exceeds `most`.
constexpr std::int64_t count_sets(int n, std::int64_t f, std::int64_t most) {
  std::int64_t sets = 1;
  // Each product is a binomial times k; C(256, 128) is never reached, as `most` ends the loop.
  for (std::int64_t k = 1; k <= f && sets <= most; ++k) sets = sets * (n - f + k) / k;
  return sets;
}

}  // namespace byzccl::rules
