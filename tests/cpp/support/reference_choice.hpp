// SPDX-License-Identifier: MIT
// Row selection and weighted sums for the reference implementation.

#pragma once

#include <cstddef>
#include <vector>

#include "support/reference.hpp"

namespace byzccl::test {

/// The `count` rows with the lowest values, in ascending order of index. Ties go to the lower
/// index.
std::vector<int> lowest(const std::vector<int>& rows, const std::vector<double>& value,
                        std::size_t count, double& margin);

/// Sets selected, out and magnitude for the weighted sum of `rows`.
void weigh(Answer& answer, const Matrix& x, const std::vector<int>& rows,
           const std::vector<double>& weights);

/// Like weigh(), for all rows whose entry in `weights` [n] is not 0.
void weigh_all(Answer& answer, const Matrix& x, const std::vector<double>& weights);

/// Like weigh(), for the mean of `rows`.
void average(Answer& answer, const Matrix& x, const std::vector<int>& rows);

}  // namespace byzccl::test
