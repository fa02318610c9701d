// SPDX-License-Identifier: MIT
// The steps that are measured on the device: each kernel alone, a baseline, and every rule.

#pragma once

#include <memory>
#include <vector>

#include "benchmarks/gpu/timer.hpp"

namespace byzccl::bench {

/// The vectors of benchmarks/common/values.hpp on the device, and room for an output.
struct DeviceVectors {
  Shape shape;
  std::shared_ptr<void> memory;
  std::vector<const void*> x;
  void* out = nullptr;
};

/// What all benchmarks of a run share.
struct DeviceSetup {
  const Timer timer;
  const DeviceRates rates = measure_rates(timer);
  DeviceVectors vectors;  ///< those of the latest shape
};

/// Bytes of device memory that the vectors and the output take.
std::size_t device_bytes(const Shape& shape);

/// Registers all steps for one shape. `setup` must outlive their run.
void add_steps(const Shape& shape, DeviceSetup& setup);

/// If the case has a goal, sets the counter `met`, and one of goal_share and goal_copy_share (lower
/// bounds) and goal_seconds (an upper bound).
void add_goal(State& state, const Case& which, double seconds);

}  // namespace byzccl::bench
