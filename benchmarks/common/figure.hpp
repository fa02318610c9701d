// SPDX-License-Identifier: MIT
// One benchmark figure: a measurement and its roofline bound (floor).

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <cstdint>
#include <string>
#include <vector>

#include "benchmarks/common/floors.hpp"
#include "benchmarks/common/record.hpp"

namespace byzccl::bench {

struct Group {
  int n = 0;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
};

/// Returns a figure with the fields step, rule (if not empty), n, d and dtype.
Json begin_figure(const std::string& step, const std::string& rule, const Group& group);

/// Adds the fields seconds, floor_seconds and
///   bytes, operations  the work behind floor_seconds; operations are float32
///   binds              "memory" or "arithmetic", whichever limits the floor
///   share              floor_seconds / seconds
void add_floor(Json& figure, double seconds, const std::vector<Need>& passes, const Rates& rates,
               double bytes_per_second);

/// Returns the number of vectors with a nonzero weight.
int selected_count(const std::vector<double>& weights);

}  // namespace byzccl::bench
