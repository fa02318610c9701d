// SPDX-License-Identifier: MIT
// The tables of rules and pre-aggregations, as the library's own code uses them.

#pragma once

#include <byzccl/rule.hpp>

namespace byzccl {

const PreAggregationInfo& row_of(PreAggregationKind kind);

/// Checks everything that does not depend on n. @throws InvalidArgument
void check_parameters(const Rule& rule);

}  // namespace byzccl
