// SPDX-License-Identifier: MIT
// Roofline bounds (floors): the least that each step must read, write and compute.
//
// The goal of the CUDA kernels is 85 % of the bound for n <= 16, and 60 % up to n = 64. Their
// design rests on generated code and on instruction counts (python -m benchmarks instructions), and
// not on measurements.

#pragma once

#include <byzccl/rule.hpp>
#include <vector>

#include "benchmarks/common/harness.hpp"

namespace byzccl::bench {

/// The machine's peak rates per second. Operations are float32 operations in registers.
struct Rates {
  double bytes = 0;         ///< read or written
  double subtract_fma = 0;  ///< equal numbers of subtractions and FMAs
  double fma = 0;           ///< FMAs alone, because some CPUs subtract in separate units
  double min_max = 0;       ///< equal numbers of min and max operations
};

/// The bytes and operations that one pass over the vectors needs.
struct Need {
  double bytes = 0;
  double distance_operations = 0;  ///< float32 subtractions and FMAs
  double products = 0;             ///< float32 FMAs that form rows
  double comparator_operations = 0;
};

/// A pass that only reads or writes, `vectors` vectors in all.
Need memory_need(const Shape& shape, int vectors);

/// Distances between all pairs of `lines` rows, of which n are vectors. The pass reads the n
/// vectors and takes two operations per pair and column.
Need distances_need(const Shape& shape, int lines);

/// A weighted sum: the pass reads `read` vectors and writes one. Additions are not counted.
Need sum_need(const Shape& shape, int read);

/// A coordinate-wise rule: the pass reads `read` vectors, writes one, and sorts columns of `rows`
/// values with the library's sorting network. Evaluating the window and forming the rows are not
/// counted.
Need columns_need(const Shape& shape, int read, int rows);

/// The passes of a whole rule that gives the vectors these weights. The selection on the n x n
/// distance matrix is not counted.
std::vector<Need> rule_needs(const Case& which, const std::vector<double>& weights);

/// Compares `seconds` with the bound for passes that run in sequence, and sets these counters:
///   floor_seconds      the bound
///   bytes, operations  the work behind it
///   memory_bound       1 if memory limits the longest pass, and 0 if arithmetic does
///   share              floor_seconds / seconds
void add_floor(State& state, double seconds, const std::vector<Need>& passes, const Rates& rates);

}  // namespace byzccl::bench
