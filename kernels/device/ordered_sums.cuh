// SPDX-License-Identifier: MIT
// Single-threaded float64 sums in the order of docs/rules.md, section 1.

#pragma once

#include <cuda_runtime.h>

#include <byzccl/rules/grid.hpp>
#include <cstdint>

namespace byzccl::kernels {

/// Sums `parts` values with stride `apart`, such as the same entry of each shard.
__device__ inline double add_in_order(const double* values, std::int64_t parts,
                                      std::int64_t apart) {
  double sum = 0;
#pragma unroll 8
  for (std::int64_t part = 0; part < parts; ++part) sum += values[part * apart];
  return sum;
}

/// Entry `item` of D [lines, n] from pairs [shards, pairs] of `lines` >= n rows.
__device__ inline double distance_at(const double* pairs, int shards, int lines, int n, int item) {
  const int i = item / n;
  const int j = item % n;
  if (i == j) return 0;
  const int low = i < j ? i : j;
  const int high = i < j ? j : i;
  const double* const pair = pairs + rules::pair_index(low, high, lines);
  return rules::finite_sum_or_infinity(add_in_order(pair, shards, rules::pair_count(lines)));
}

}  // namespace byzccl::kernels
