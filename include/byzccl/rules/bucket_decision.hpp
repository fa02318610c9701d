// SPDX-License-Identifier: MIT
// The decision of guarded_mean or clipped_mean for one bucket of `Algorithm::kSketched`, which a
// device makes in one launch.

#pragma once

#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/share.hpp>
#include <cstddef>

namespace byzccl::rules {

/// The measures of so many summaries are the squared distance of each pair of sketches, in the
/// order of pair_index(), and then the squared norm of each vector.
BYZCCL_HD constexpr int measure_count(int vectors) { return pair_count(vectors) + vectors; }

/// A vector that a collective multiplies by its weight as it reads it.
struct Premultiplied {
  /// It receives the weight in the vector's dtype, which is not float16, or NaN if the decision has
  /// failed. If it is null, there is no such vector.
  void* factor = nullptr;
  void* x = nullptr;  ///< is cleared if its weight is 0 and it is not finite: 0 times NaN is NaN
  std::size_t bytes = 0;
  int summary = 0;  ///< the index of its summary; the vector has one part
};

/// It is passed to a kernel by value, beside a BudgetCall that lists the voters. All pointers refer
/// to device memory.
struct BucketDecision {
  Plan plan;  ///< separable, and without pre-aggregations
  DType dtype = DType::kFloat32;
  const double* measures = nullptr;  ///< [parts, measure_count(BudgetCall::vectors)]
  int parts = 1;
  bool weighs = false;  ///< whether BudgetCall::weight applies to the result
  /// If only the device knows the weights: [plan.n] of them, with 0 for a voter that does not
  /// participate, and [plan.n + 1] the plan for each number of participants.
  const double* counted = nullptr;
  const Plan* plans = nullptr;

  Decision decision;
  /// [plan.n + 1, plan.n] gets this bucket's distances and squared norms added, for the report.
  double* totals = nullptr;
  bool is_first = false;   ///< `totals` is overwritten instead
  int own = -1;            ///< as ShareOf::vector
  Share* share = nullptr;  ///< receives the share of that vector
  Premultiplied premultiplied = {};
};

}  // namespace byzccl::rules
