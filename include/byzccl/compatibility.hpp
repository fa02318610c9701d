// SPDX-License-Identifier: MIT
// The names of release 0.1.0 that have a successor. New code uses the successors.
//
// C++ cannot add a member from outside, so these stand in their own types: the enumerators of
// RuleKind, Plan::has_steps(), Plan::infinite_above, Bound as text, and Transport::board().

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
