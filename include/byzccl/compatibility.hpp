// SPDX-License-Identifier: MIT
// Aliases for names of release 0.1.0 that have been replaced. New code should use the new names.
//
// C++ cannot add members from outside a type, so these are declared in their own types: the
// enumerators of RuleKind, Plan::has_steps(), Plan::infinite_above, Bound's conversion to text, and
// Transport::board().

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/transport.hpp>
#include <span>

namespace byzccl {

using Board = Store;
using Step = PreAggregation;
using StepInfo = PreAggregationInfo;
using StepKind = PreAggregationKind;

inline std::span<const StepInfo> step_table() { return pre_aggregation_table(); }

/// A plan does not depend on the dtype.
inline Plan plan(const Rule& rule, int n, DType /*dtype*/) { return plan(rule, n); }

}  // namespace byzccl
