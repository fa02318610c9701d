// SPDX-License-Identifier: MIT
// The goal of each figure on GPUs of the H200's class: of a kernel from 25.6 million columns on, of
// an all-reduce from 64 MiB on.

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
