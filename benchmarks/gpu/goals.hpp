// SPDX-License-Identifier: MIT
// The target for each figure on H200-class GPUs. Targets apply to kernels from 25.6 million
// columns, and to all-reduces from 64 MiB.

#pragma once

#include <optional>
#include <string>

#include "benchmarks/common/record.hpp"

namespace byzccl::bench {

struct Goal {
  std::string key;  ///< the figure's field that is compared
  double bound = 0;
  bool at_least = true;  ///< whether `bound` is a lower bound; otherwise it is an upper bound

  bool met(const Json& figure) const {
    const double value = figure.at(key).get<double>();
    return at_least ? value >= bound : value <= bound;
  }
};

/// Returns the figure's goal. Most figures have none.
std::optional<Goal> goal_of(const Json& figure);

/// Adds the fields `goal` and `met` if the figure has a goal.
void add_goal(Json& figure);

}  // namespace byzccl::bench
