// SPDX-License-Identifier: MIT
// What the parts of byzccl_kernels_bench share.

#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "benchmarks/common/harness.hpp"

namespace byzccl::bench {

/// The vectors of benchmarks/common/values.hpp, and room for an output.
struct Vectors {
  explicit Vectors(const Shape& shape);

  std::shared_ptr<std::byte> memory;
  std::vector<const void*> x;
  void* out = nullptr;
};

/// Runs the work once to warm up. Then reports and returns the seconds of the fastest iteration,
/// and sets the counter median_seconds.
double time_best(State& state, const std::function<void()>& work);

void add_selection_cases();

}  // namespace byzccl::bench
