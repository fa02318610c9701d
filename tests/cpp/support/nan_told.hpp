// SPDX-License-Identifier: MIT
// Checks that a result contains NaN only if the report says that the rule failed, or counts those
// columns.

#pragma once

#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>

#include "support/catch.hpp"
#include "support/stack.hpp"

namespace byzccl::test {

/// Whether NaN may pass unreported. The plain mean propagates its inputs, and a single row has no
/// distances that could reveal it.
inline bool passes_nan(const Rule& rule, const Plan& plan) {
  if (rule.before.scaling) return false;
  return (rule.kind == kind_of<rules::Mean> && !rule.before.nnm) ||
         (plan.needs_distances && plan.n == 1);
}

inline void check_nan_is_told(const Row& out, std::int64_t d, const Report& report) {
  std::int64_t nan_columns = 0;
  for (std::int64_t column = 0; column < d; ++column) nan_columns += std::isnan(out.at(column));
  CHECK(nan_columns == (report.failed ? d : report.nan_columns));
  CHECK(report.failed == !report.failure.empty());
}

}  // namespace byzccl::test
