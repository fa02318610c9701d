// SPDX-License-Identifier: MIT
#include "benchmarks/common/floors.hpp"

#include <algorithm>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/sorting_network.hpp>

namespace byzccl::bench {

Need memory_need(const Shape& shape, int vectors) {
  return {.bytes = vectors * static_cast<double>(shape.vector_bytes())};
}

Need distances_need(const Shape& shape, int lines) {
  Need need = memory_need(shape, shape.n);
  need.distance_operations = 2.0 * rules::pair_count(lines) * static_cast<double>(shape.d);
  return need;
}

Need sum_need(const Shape& shape, int read) { return memory_need(shape, read + 1); }

Need columns_need(const Shape& shape, int read, int rows) {
  Need need = memory_need(shape, read + 1);
  need.comparator_operations =
      2.0 * static_cast<double>(rules::network_size(rows)) * static_cast<double>(shape.d);
  return need;
}

std::vector<Need> rule_needs(const Case& which, const std::vector<double>& weights) {
  const Plan plan = which.plan();
  const int n = which.n;
  const auto d = static_cast<double>(which.d);
  const auto selected = std::ssize(weights) - std::count(weights.begin(), weights.end(), 0.0);
  const int read = plan.rows == 0 ? n : static_cast<int>(selected);
  std::vector<Need> passes;
  if (plan.needs_norms) {  // The pass reads n vectors and takes two operations per element.
    passes.push_back({.bytes = memory_need(which, n).bytes, .distance_operations = 2.0 * n * d});
  }
  if (plan.needs_centre) passes.push_back(columns_need(which, n, n));
  if (plan.needs_distances) passes.push_back(distances_need(which, plan.lines));
  if (plan.combiner == Combiner::kWeightedSum) {
    passes.push_back(sum_need(which, read));
    return passes;
  }
  Need columns = columns_need(which, read, plan.window.rows);
  // After nnm, each row is a mean of n - f vectors, at one FMA per vector.
  if (plan.nnm_f >= 0) columns.products = d * plan.window.rows * (plan.n - plan.nnm_f);
  passes.push_back(columns);
  return passes;
}

void add_floor(State& state, double seconds, const std::vector<Need>& passes, const Rates& rates) {
  benchmark::UserCounters& counters = state.counters;
  double longest = -1;
  for (const Need& need : passes) {
    const double memory = need.bytes / rates.bytes;
    const double arithmetic = need.distance_operations / rates.subtract_fma +
                              need.products / rates.fma +
                              need.comparator_operations / rates.min_max;
    const double floor = std::max(memory, arithmetic);
    counters["floor_seconds"].value += floor;
    counters["bytes"].value += need.bytes;
    counters["operations"].value += need.distance_operations + need.comparator_operations;
    if (floor > longest) counters["memory_bound"] = memory >= arithmetic ? 1 : 0;
    longest = std::max(longest, floor);
  }
  counters["share"] = counters["floor_seconds"] / seconds;
}

}  // namespace byzccl::bench
