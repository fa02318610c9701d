// SPDX-License-Identifier: MIT
// The work of one rank: it measures each size and checks the results.

#pragma once

#include "benchmarks/all_reduce_perf/meeting.hpp"
#include "benchmarks/all_reduce_perf/options.hpp"

namespace byzccl::bench {

inline constexpr int kNothingRun = 77;

/// Runs on GPU `rank` mod the number of GPUs. NCCL before 2.30 rejects ranks that share a GPU, so
/// such ranks pose as separate hosts and communicate over sockets. Rank 0 prints a row for each
/// size and writes the JSON. Returns 0, or kNothingRun if there is no GPU.
int measure_as_rank(const Options& options, Meeting& meeting, int rank);

}  // namespace byzccl::bench
