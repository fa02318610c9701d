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
  std::set<std::string> steps;  ///< the steps to measure
};

/// All steps, in the order in which they run.
inline const std::vector<std::string> kDeviceSteps{
    "distances", "peer",  "weighted_sum", "columns", "digests",
    "sketch",    "fused", "fused_ring",   "select",  "aggregate"};

/// Calls found(figure) for each figure. It has the fields of figure.hpp (seconds is the median, and
/// the floor uses the copy rate), best_seconds, repetitions, and
///   bytes_per_second, copy_share  the achieved bandwidth, and its share of the copy rate
///   enqueue_seconds               for "aggregate": the host time of one call
///   failed                        true if the rule failed closed
///   goal, met                     if the figure has a goal (goals.hpp)
/// "fused" and "fused_ring" are all-reduces among up to 16 ranks that share the device; above 4
/// ranks, "fused_ring" runs only up to d = 1,000,000. "select" has no floor. "peer" is a float32
/// baseline with one launch per pair. It has byzccl_seconds and ratio, like the CPU's peer figures,
/// and relative_error, the deviation of byzccl's sums from the baseline's.
void measure_on_device(const Group& group, const DeviceSetup& setup,
                       const std::function<void(Json)>& found);

}  // namespace byzccl::bench
