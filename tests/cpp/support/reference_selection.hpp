// SPDX-License-Identifier: MIT
// The longer rules of the reference implementation.

#pragma once

#include <cstddef>
#include <vector>

#include "support/reference_geometry.hpp"

namespace byzccl::test {

// Each rule fills in the answer's output from g and the data.

/// Krum's scores over `rows`. All other rows get +inf.
std::vector<double> krum_scores(const Geometry& g, const std::vector<int>& rows, std::size_t q);
void bulyan(Answer& answer, const Geometry& g, const Matrix& x);
void multi_bulyan(Answer& answer, const Geometry& g, const Matrix& x);
/// Weiszfeld's algorithm with every distance computed from the data, not from D. Rows are taken
/// relative to one of the starting rows, so that a mix of equal rows is exactly equal to them.
void geometric_median(Answer& answer, const Geometry& g, const Matrix& x, std::int64_t iterations);
void smea(Answer& answer, const Geometry& g, const Matrix& x);
void caf(Answer& answer, const Geometry& g, const Matrix& x);
/// @param v  the previous output; empty: none
void centered_clipping(Answer& answer, const Geometry& g, const Matrix& x, const Rule& rule,
                       std::vector<double> v);

}  // namespace byzccl::test
