// SPDX-License-Identifier: MIT
// Roofline bounds (floors): the least that each step must read, write and compute. See
// docs/internals/architecture.md.

#pragma once

#include <byzccl/rule.hpp>
#include <cstdint>
#include <span>
#include <string_view>
#include <vector>

#include "benchmarks/cpu/rates.hpp"

namespace byzccl::bench {

/// The bytes and operations that one pass over the vectors needs.
struct Need {
  double bytes = 0;
  double distance_operations = 0;  ///< float32 subtractions and FMAs
  double products = 0;             ///< float32 FMAs that form rows
  double comparator_operations = 0;
};

/// Distances between all pairs of `lines` rows, of which n are vectors. The pass reads the n
/// vectors and takes two operations per pair and column.
Need distances_need(int n, int lines, std::int64_t d, DType dtype);

/// Norms: the pass reads n vectors and takes two operations per element.
Need norms_need(int n, std::int64_t d, DType dtype);

/// A weighted sum: the pass reads `read` vectors and writes one. Additions are not counted.
Need sum_need(int read, std::int64_t d, DType dtype);

/// A coordinate-wise rule: the pass reads `read` vectors, writes one, and sorts columns of `rows`
/// values with the library's sorting network. Evaluating the window and forming the rows are not
/// counted.
Need columns_need(int read, int rows, std::int64_t d, DType dtype);

/// The passes of a whole rule that gives weight to `selected` vectors. The selection on the n x n
/// distance matrix is not counted.
std::vector<Need> rule_needs(const Plan& plan, int selected, std::int64_t d, DType dtype);

struct Floor {
  double seconds = 0;
  std::string_view binds;  ///< "memory" or "arithmetic", whichever limits the longest pass
};

/// The bound for passes that run in sequence. The read rate `bytes_per_second` is also used for
/// writes.
Floor floor_of(std::span<const Need> passes, const Rates& rates, double bytes_per_second);

}  // namespace byzccl::bench
