// SPDX-License-Identifier: MIT
// Starts the ranks of this process, and lets them exchange values with all ranks of the job.

#pragma once

#include <cstddef>
#include <functional>
#include <type_traits>
#include <vector>

#include "benchmarks/all_reduce_perf/options.hpp"
#include "benchmarks/all_reduce_perf/processes.hpp"
#include "benchmarks/all_reduce_perf/watchdog.hpp"

namespace byzccl::bench {

/// One rank's connection to all others. It uses neither CUDA nor NCCL.
class Meeting {
 public:
  /// What the ranks of one launched process share.
  class Page;
  static constexpr std::size_t kMaxBytes = 512;

  /// @param processes  is null if no other process was launched
  Meeting(const Options& options, Page& page, Processes* processes, int local_rank);

  /// The rank among those of all groups.
  int job_rank() const { return job_rank_; }
  /// The rank among those that the same launched process has started.
  int local_rank() const { return local_rank_; }
  /// "MPI", "TCP", or "" if no other process was launched.
  const char* medium() const { return processes_ != nullptr ? processes_->name() : ""; }
  Watchdog& watchdog() { return watchdog_; }

  /// Returns the value of each rank of the job, once all have called it.
  template <class T>
  std::vector<T> gather(const T& own) {
    static_assert(std::is_trivially_copyable_v<T> && sizeof(T) <= kMaxBytes);
    std::vector<T> all(static_cast<std::size_t>(options_.job_ranks()));
    gather_bytes(&own, sizeof(T), all.data());
    return all;
  }
  void barrier() { gather('\0'); }

  /// Prints the error, and ends the job without unwinding, which could wait for other ranks.
  [[noreturn]] void fail(const std::string& message) const;

 private:
  void gather_bytes(const void* own, std::size_t bytes, void* all);

  const Options& options_;
  Page& page_;
  Processes* const processes_;
  const int local_rank_;
  const int job_rank_;
  Watchdog watchdog_;
};

/// The work of one rank. It returns the job's exit status, which must be the same on all ranks.
using RankFunction = std::function<int(Meeting&)>;

/// Meets the other launched processes, and calls fn for each rank of this one, in a child process
/// or a thread. Returns the status of the ranks. If one throws, the whole job ends with 1. Call it
/// before this process first uses CUDA.
int run_ranks(const Options& options, const RankFunction& fn);

}  // namespace byzccl::bench
