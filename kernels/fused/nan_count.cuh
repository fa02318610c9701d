// SPDX-License-Identifier: MIT
// The end of a fused all-reduce that sorts columns. In `sharded`, the ranks report to each
// other how many of their columns became NaN.

#pragma once

#include <byzccl/rules/decision.hpp>

#include "kernels/fused/fused_job.cuh"

namespace byzccl::kernels {

/// All blocks call this after their last column. `own` holds this rank's count of NaN columns and
/// receives the total of all ranks, which is also added to the caller's outcome, if any.
__device__ inline void count_nan_columns(const FusedJob& job, PeerMeeting& meeting,
                                         rules::Outcome& own) {
  const Peers& peers = job.peers;
  if (has_all_columns(job.shape)) {
    if (!meeting.leaves_last()) return;
  } else {
    unsigned& tallies = peers.control[peers.rank]->tallies;
    const auto counts_at = [&](int rank) { return nan_counts_of(peers.control[rank], tallies); };
    const bool done = meeting.meet(WaitPoint::kDone, true, [&] {
      const int peer = static_cast<int>(threadIdx.x);
      if (peer < peers.ranks) counts_at(peer)[peers.rank] = own.nan_columns;
    });
    if (!done || blockIdx.x != 0 || threadIdx.x != 0) return;
    std::int64_t all = 0;
    for (int peer = 0; peer < peers.ranks; ++peer) all += counts_at(peers.rank)[peer];
    own.nan_columns = all;
    ++tallies;
  }
  if (job.outcome != nullptr) job.outcome->nan_columns += own.nan_columns;
}

}  // namespace byzccl::kernels
