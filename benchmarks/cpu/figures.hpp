// SPDX-License-Identifier: MIT
// The figures for one n, d and dtype: each step alone, then every rule end to end.

#pragma once

#include <functional>

#include "benchmarks/common/figure.hpp"
#include "benchmarks/common/stopwatch.hpp"
#include "benchmarks/cpu/rates.hpp"
#include "benchmarks/cpu/vectors.hpp"

namespace byzccl::bench {

/// The setup for measuring a group's figures.
struct Setup {
  const Vectors& vectors;
  Rates rates;
  double bytes_per_second = 0;  ///< the read rate for data of the group's size
  Patience patience;
};

/// Calls found(figure) for each figure. Its step is "distances", "weighted_sum", "columns" or
/// "aggregate". It has the fields of figure.hpp (seconds is the best repetition), median_seconds,
/// repetitions, and
///   select_seconds     for "aggregate": the selection's time, which the floor excludes
///   failed             true if the rule failed closed
void measure(const Group& group, const Setup& setup, const std::function<void(Json)>& found);

}  // namespace byzccl::bench
