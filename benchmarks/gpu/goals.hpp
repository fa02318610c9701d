// SPDX-License-Identifier: MIT
// The target for each figure on H200-class GPUs. Targets apply to kernels from 25.6 million
// columns, and to all-reduces from 64 MiB.

#pragma once

#include <optional>
#include <string>

#include "benchmarks/common/record.hpp"

namespace byzccl::bench {

struct Goal {
  std::string key;  ///< of the figure
  double bound = 0;
  bool at_least = true;  ///< false: at most

  bool met(const Json& figure) const {
    const double value = figure.at(key).get<double>();
    return at_least ? value >= bound : value <= bound;
  }
};

/// None for most figures.
std::optional<Goal> goal_of(const Json& figure);

/// Adds `goal` and `met` where there is one.
void add_goal(Json& figure);

}  // namespace byzccl::bench
