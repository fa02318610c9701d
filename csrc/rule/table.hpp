// SPDX-License-Identifier: MIT
// The tables of rules and pre-aggregations, as the library's own code uses them.

#pragma once

#include <byzccl/rule.hpp>
#include <string_view>

namespace byzccl {

const PreAggregationInfo& row_of(PreAggregationKind kind);
/// The row of that name or alias; null if there is none.
const RuleInfo* row_named(std::string_view name);
const PreAggregationInfo* pre_aggregation_named(std::string_view name);

/// Checks everything that does not depend on n. @throws InvalidArgument
void check_parameters(const Rule& rule);

}  // namespace byzccl
