// SPDX-License-Identifier: MIT
// Applies a robust aggregation rule to n vectors in one process, on the CPU.

#pragma once

#include <byzccl/cpu.hpp>
#include <byzccl/dtype.hpp>
#include <byzccl/element.hpp>
#include <byzccl/report.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <cstdint>
#include <memory>
#include <span>

namespace byzccl {

/// Optional arguments of an aggregation. Rules that do not need the first three ignore them.
struct Caller {
  int own = -1;           ///< monna: index of the caller's own vector, in [0, n)
  std::int64_t step = 0;  ///< bucketing: each step draws different buckets
  /// centered_clipping: the previous output [d], in the vectors' dtype. Null counts as zeros, and
  /// so does an output with an element that is not finite.
  const void* previous = nullptr;
  std::span<const Vote> votes = {};  ///< [n] participation and weights; empty: all equal
  double weight_cap = kWeightCap;    ///< at least 1; see kWeightCap in vote.hpp
};

/// Writes the aggregate of the vectors x [n, d] to out [d], on the CPU.
///
/// The same n, d, dtype and values give bitwise identical results, for any number of threads.
/// Non-finite values follow docs/rules.md and never throw.
///
/// @param x    n pointers to d elements each, with any alignment; not null unless d = 0
/// @param out  may be one of the vectors or the previous output; otherwise it must not overlap them
/// @throws InvalidArgument if the number of vectors that participate violates the rule's bound, d <
///         0, a pointer is null, `caller` lacks something the rule needs, or weights are given to a
///         rule that does not support them
void aggregate(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out, const Caller& caller = {});

/// Like aggregate(), but also returns a report of the rule's decision. If `out` is null, no result
/// is computed, and the report's nan_columns stays 0.
Report explain(std::span<const void* const> x, std::int64_t d, DType dtype, const Rule& rule,
               void* out = nullptr, const Caller& caller = {});

/// Like explain(), behind a filter whose history it advances. Vector i must come from the same rank
/// in every call, and n is at most kMaxVectors.
Report aggregate_with_history(std::span<const void* const> x, std::int64_t d, DType dtype,
                              const Rule& rule, HistoryFilter& history, void* out,
                              const Caller& caller = {});

/// Like explain(), for one bucket of a step under a budget that widens, as in Ballot::widens.
/// Vector i must come from the same rank in every call, and n is at most kMaxVectors.
Report aggregate_with_budget(std::span<const void* const> x, std::int64_t d, DType dtype,
                             const Rule& rule, std::shared_ptr<StepBudget> budget, void* out,
                             const Caller& caller = {});

/// Applies only the pre-aggregations to the vectors x [n, d], on the CPU, and writes the resulting
/// rows to out [m, d]. m = plan(before, n).n, which is n or the number of buckets.
///
/// In float32 and float64, applying a coordinate-wise rule to these rows is bitwise identical to
/// aggregate() with the same pre-aggregations and rule. Other rules agree up to rounding, because
/// aggregate() combines the data only once for them. An absent row (docs/rules.md, section 5) is
/// NaN in every coordinate. Robust rules treat it as broken. `mean` does not, although it skips
/// absent rows when it follows the pre-aggregations in one call. If nnm fails closed, all rows are
/// absent.
///
/// The same n, d, dtype and values give bitwise identical results, for any number of threads.
///
/// @param x       as in aggregate()
/// @param out     m pointers to d elements each; they must not overlap a vector or each other
/// @param caller  only `step` is used, for bucketing
/// @throws InvalidArgument as aggregate() does, or if `out` does not have m pointers
void pre_aggregate(std::span<const void* const> x, std::int64_t d, DType dtype,
                   const PreAggregations& before, std::span<void* const> out,
                   const Caller& caller = {});

// These overloads take the dtype from the pointers, so that a wrong one does not compile.

template <ElementPointers X>
void aggregate(const X& x, std::int64_t d, const Rule& rule, PointeeOf<X>* out,
               const Caller& caller = {}) {
  aggregate(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, rule, out, caller);
}

template <ElementPointers X>
Report explain(const X& x, std::int64_t d, const Rule& rule, PointeeOf<X>* out = nullptr,
               const Caller& caller = {}) {
  return explain(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, rule, out, caller);
}

template <ElementPointers X>
Report aggregate_with_history(const X& x, std::int64_t d, const Rule& rule, HistoryFilter& history,
                              PointeeOf<X>* out, const Caller& caller = {}) {
  return aggregate_with_history(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, rule, history, out,
                                caller);
}

template <ElementPointers X>
void pre_aggregate(const X& x, std::int64_t d, const PreAggregations& before,
                   std::span<PointeeOf<X>* const> out, const Caller& caller = {}) {
  pre_aggregate(untyped_pointers(x), d, kDTypeOf<PointeeOf<X>>, before,
                std::vector<void*>(out.begin(), out.end()), caller);
}

}  // namespace byzccl
