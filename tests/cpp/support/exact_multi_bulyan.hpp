// SPDX-License-Identifier: MIT
// multi_bulyan of integers in exact rational arithmetic (docs/rules.md, section 3). Only the result
// is rounded.

#pragma once

#include <cstdint>
#include <vector>

#include "support/stack.hpp"

namespace byzccl::test {

using Integers = std::vector<std::vector<std::int64_t>>;

/// n rows of d integers from -2 to 2. They have many ties, and no broken row for n >= 7.
Integers few_integers(int n, int d, SplitMix& random);

/// Converts x to vectors of `dtype`.
std::vector<Row> stack_of(const Integers& x, DType dtype);

/// The rule's output, rounded once. Requires n <= 20 and no broken row in x.
std::vector<double> exact_multi_bulyan(const Integers& x, int f);

/// The number of columns of `out` that differ from `exact` by more than the rounding error of a
/// mean in `dtype`.
int wrong_columns(const Row& out, const std::vector<double>& exact, DType dtype);

}  // namespace byzccl::test
