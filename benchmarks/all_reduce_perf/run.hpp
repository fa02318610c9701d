// SPDX-License-Identifier: MIT
// The course of a run on one rank: all sizes and datatypes, or the paths that --tune compares.

#pragma once

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

inline constexpr int kNothingRun = 77;

/// The job's first rank prints the table and writes the files. Returns 0, or 1 after a wrong result
/// or a bandwidth below NCCL_TESTS_MIN_BW, or kNothingRun if there is no GPU.
int run_as_rank(const Options& options, Meeting& meeting);

}  // namespace byzccl::bench
