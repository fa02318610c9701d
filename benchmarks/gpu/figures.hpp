// SPDX-License-Identifier: MIT
// The figures for one n, d and dtype on the device: each step alone, the peer, and every rule.

#pragma once

#include <functional>
#include <set>
#include <string>

#include "benchmarks/common/figure.hpp"
#include "benchmarks/gpu/rates.hpp"
#include "benchmarks/gpu/vectors.hpp"

namespace byzccl::bench {

/// The setup for measuring a group's figures.
struct DeviceSetup {
  const DeviceVectors& vectors;
  const Timer& timer;
  const DeviceRates& rates;
  std::set<std::string> steps;  ///< which of them
};

/// The steps there are, in order.
inline const std::vector<std::string> kDeviceSteps{
    "distances", "peer",  "weighted_sum", "columns", "digests",
    "sketch",    "fused", "fused_ring",   "select",  "aggregate"};

/// Calls found(figure) for each: the step, what figure.hpp says (seconds: the median; bytes by the
/// copy rate), best_seconds, repetitions, and
///   bytes_per_second, copy_share  what the counted bytes came to, and as a share of the copy rate
///   enqueue_seconds               of "aggregate": what one call takes on the host
///   failed                        true where the rule failed closed
///   goal, met                     where there is one (goals.hpp)
/// "fused" and "fused_ring" are all-reduces whose ranks share the device, up to 16 and up to 4.
/// "select" has no floor. "peer" is one launch per pair in float32, with byzccl_seconds and ratio
/// as the peers' figures of the CPU have them, and relative_error: of our sums from its.
void measure_on_device(const Group& group, const DeviceSetup& setup,
                       const std::function<void(Json)>& found);

}  // namespace byzccl::bench
