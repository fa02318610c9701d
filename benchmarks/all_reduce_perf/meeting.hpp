// SPDX-License-Identifier: MIT
// Rendezvous for the ranks of a benchmark, which are threads or processes on one machine.

#pragma once

#include <array>
#include <byzccl/nccl.hpp>
#include <functional>
#include <memory>

namespace byzccl::bench {

inline constexpr int kMaxRanks = 256;

/// A barrier and per-rank results, in memory that forked processes share.
class Meeting {
 public:
  /// A rank's results, for the others; read it after arrive().
  struct Note {
    double seconds = 0;
    double sum_seconds = 0;
    long long wrong = 0;
  };

  explicit Meeting(int ranks);
  ~Meeting();
  Meeting(const Meeting&) = delete;
  Meeting& operator=(const Meeting&) = delete;

  /// Returns when every rank has arrived.
  void arrive();
  /// The ID of communicator 0 or 1. Rank 0 sets it.
  UniqueId& id(int communicator);
  Note& note(int rank);

 private:
  struct Page;
  Page* page_;
};

/// The work of one rank; returns 0 if all went well.
using RankFunction = std::function<int(Meeting&, int rank)>;

/// Calls fn for each rank in its own process or thread. Returns 0 if all ranks return 0. Otherwise
/// it kills the remaining ranks and returns the first nonzero result, or 1 for an exception, which
/// is printed to stderr. Call it before this process first uses CUDA.
int run_ranks(int ranks, bool as_threads, const RankFunction& fn);

}  // namespace byzccl::bench
