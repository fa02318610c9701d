// SPDX-License-Identifier: MIT
// Combinations of rules and pre-aggregations, and numerically extreme inputs, for testing
// properties that must hold for all values.

#pragma once

#include <string>
#include <vector>

#include "support/stack.hpp"

namespace byzccl::test {

/// Every rule, alone and after pre-aggregations, each with the largest f < n / 3 that its bound
/// allows.
std::vector<std::string> every_rule_pre_aggregated(int n);

struct Awkward {
  std::string name;
  std::vector<Row> rows;
};

/// Sets of n vectors [d] with zeros, NaN, infinities, values at both ends of the dtype's range,
/// ties, and all of these at once.
std::vector<Awkward> awkward_inputs(int n, std::int64_t d, DType dtype);

/// Draws a value that is sometimes not finite, or the largest float32.
double awkward_value(SplitMix& random);

}  // namespace byzccl::test
