// SPDX-License-Identifier: MIT
// The ranks' vectors. They hold integers, so honest distances are exact in any summation order.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

using Vector = std::vector<std::byte>;

/// Returns x [ranks, d] in host memory. Honest ranks hold integers in [-8, 8] around a common
/// vector. The last `byzantine` ranks hold what the attack derives from those.
std::vector<Vector> make_vectors(const Options& options, std::int64_t d);

/// Returns aggregate() of the vectors, computed on the CPU.
Vector aggregate_on_host(const Options& options, const std::vector<Vector>& x, std::int64_t d);

/// Counts the elements whose bits differ.
long long count_wrong(const Vector& got, const Vector& expected, DType dtype);

}  // namespace byzccl::bench
