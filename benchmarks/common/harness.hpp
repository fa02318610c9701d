// SPDX-License-Identifier: MIT
// Registers and runs benchmarks with Google Benchmark. A benchmark's name is
// STEP[/RULE]/DTYPE/n:N/d:D. The name omits the rule's parameters, and the label has them.

#pragma once

#include <benchmark/benchmark.h>

#include <cstdint>
#include <functional>
#include <map>
#include <string>
#include <vector>

#include "benchmarks/common/cases.hpp"
#include "benchmarks/common/machine.hpp"

namespace byzccl::bench {

using benchmark::State;

/// Parses the command line and returns body(), or an error status if either fails.
int bench_main(int argc, char** argv, int (*body)());

/// Returns every combination of the given values and those that --benchmark_filter spells out, as
/// in "float64/n:(3|7)/d:300/". A filter can therefore choose any size.
std::vector<Shape> shapes(std::vector<DType> dtypes, std::vector<std::int64_t> ns,
                          std::vector<std::int64_t> ds);

/// Registers a benchmark. If `measure` throws, the benchmark fails and the others still run.
void add_case(const Case& which, std::function<void(State&, const Case&)> measure);

/// Runs the benchmarks, with the facts and the peak rates as their context. Returns 1 if one
/// failed or the filter matched none.
int run_cases(const Facts& facts, const std::map<std::string, double>& rates);

/// The seconds of the fastest and of the median iteration.
struct Times {
  double best = 0;
  double median = 0;
};
Times times_of(std::vector<double> seconds);

/// Runs at least `least` iterations as one batch, and reports measure(iterations) as the seconds of
/// each. Google Benchmark would otherwise report the mean, which interruptions inflate.
double run_batch(State& state, std::int64_t least,
                 const std::function<double(std::int64_t)>& measure);

}  // namespace byzccl::bench
