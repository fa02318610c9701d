// SPDX-License-Identifier: MIT
// A whole all-reduce with a coordinate-wise rule, in one kernel.
//
//   sharded         ready | pull the shard of every vector, sort, store its part in every output |
//                   done
//   ring, one-shot  the vectors arrive (kernels/fused/arrival.cuh) | sort
//
// "|" marks a barrier, as in kernels/fused/fused_sum.cuh.

#pragma once

#include "kernels/combine/combine_columns.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/fused/arrival.cuh"
#include "kernels/fused/nan_count.cuh"

namespace byzccl::kernels {

template <class W, int N>
struct FusedColumnShared {
  ColumnShared<W, N> columns;  // must be first: combine_block() expects it at offset 0
  MeetingShared meeting;
  RingShared ring;
};

template <class T, class W, int N>
__global__ void __launch_bounds__(kStripThreads, kResidentBlocks)
    fused_columns(const __grid_constant__ FusedJob common,
                  const __grid_constant__ RowTable<kMaxRows> rows,
                  const __grid_constant__ ColumnJob job) {
  static_assert(ColumnBlock<W, N>::kThreads == kStripThreads);
  auto& shared = shared_memory<FusedColumnShared<W, N>>();
  PeerMeeting meeting(common.peers, shared.meeting);
  const bool has_all = has_all_columns(common.shape);
  // Reset the NaN count of this rank's shard, which is later sent to the peers.
  if (!has_all && blockIdx.x == 0 && threadIdx.x == 0) *job.outcome = {};
  if (!meeting.goes_on()) return;
  Arrival arrival(common, meeting, shared.ring);
  if (!arrival.begin<T>()) return;
  if (has_all) {
    const Strips& strips = common.columns.strips;
    for (std::int64_t strip = blockIdx.x; strip < strips.count(); strip += gridDim.x) {
      if (!arrival.bring<T>(strips.at(strip))) return;
    }
    if (!arrival.end([] {})) return;
  }
  combine_block<T, W, N, ColumnUse::kWindow>(
      rows, job, [&](const auto& result, std::int64_t column, std::int64_t count) {
        common.deliver(result, column, count);
      });
  if (!has_all) count_nan_columns(common, meeting, *job.outcome);
}

}  // namespace byzccl::kernels
