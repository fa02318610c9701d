// SPDX-License-Identifier: MIT
// The ranks' vectors. They hold integers, so honest distances are exact in any summation order.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/report.hpp>
#include <cstddef>
#include <cstdint>
#include <vector>

#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

using Vector = std::vector<std::byte>;

/// Returns x [ranks, d] in host memory. Honest ranks hold integers in [-8, 8] around a common
/// vector. The last `byzantine` ranks hold what the attack derives from those.
std::vector<Vector> make_vectors(const Options& options, std::int64_t d);

/// Counts the wrong elements of `got`, the columns of a result from `first` on. They must have the
/// bits of the CPU's aggregate of x [ranks, d]. `sketched` estimates its distances and lets NCCL
/// sum, so its result must be the sum with the report's weights, up to rounding. All elements
/// are wrong if that decision clearly differs from the CPU's.
long long count_wrong(const Options& options, const std::vector<Vector>& x, const Report& report,
                      const Vector& got, std::size_t first);

}  // namespace byzccl::bench
