// SPDX-License-Identifier: MIT
// Distances and norms of the pre-aggregated rows, on the CPU.

#pragma once

#include <cstdint>
#include <span>

#include "csrc/device/device.hpp"

namespace byzccl::cpu {

/// Writes total [pairs], the squared distances between plan.lines rows, as cpu::pairwise_distances
/// does. The rows are the buckets or vectors, scaled by `scales` unless that is null. If the plan
/// needs it, one more row follows: the zero vector, the previous output or the centre.
void formed_distances(const Plan& plan, const double* scales, const Rows& vectors,
                      std::int64_t tile, std::span<const std::int64_t> ends, double* total);

/// Writes total [n], the squared norms of the rows before scaling. They are bitwise identical to
/// the distances to zero from formed_distances().
void formed_norms(const Plan& plan, const Rows& vectors, std::int64_t tile,
                  std::span<const std::int64_t> ends, double* total);

}  // namespace byzccl::cpu
