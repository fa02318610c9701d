// SPDX-License-Identifier: MIT
// A whole all-reduce with a coordinate-wise rule, in one kernel. A long ring launches it twice.
//
//   sharded         ready | pull the shard of every vector, sort, store its part in every output |
//                   done
//   ring, one-shot  the vectors arrive (kernels/fused/arrival.cuh) | sort
//
// "|" marks a barrier, as in kernels/fused/fused_sum.cu.

#include "kernels/combine/combine_columns.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/fused/arrival.cuh"
#include "kernels/fused/fused_launch.cuh"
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
                  const __grid_constant__ ColumnJob job, FusedPart part) {
  static_assert(ColumnBlock<W, N>::kThreads == kStripThreads);
  auto& shared = shared_memory<FusedColumnShared<W, N>>();
  PeerMeeting meeting(common.peers, shared.meeting);
  const bool has_all = has_all_columns(common.shape);
  // Reset the NaN count of this rank's shard, which is later sent to the peers.
  if (!has_all && blockIdx.x == 0 && threadIdx.x == 0) *job.outcome = {};
  if (!meeting.goes_on()) return;
  Arrival arrival(common, meeting, shared.ring);
  const bool begins = part != FusedPart::kCombine;
  if (begins && !arrival.begin<T>()) return;
  if (begins && has_all) {
    const Strips& strips = common.columns.strips;
    for (int strip = common.first_strip(); strip < common.end_strip(); ++strip) {
      if (!arrival.bring<T>(strips.at(strip))) return;
    }
    if (!arrival.end([] {})) return;
  }
  if (part == FusedPart::kMeasure) return;
  combine_block<T, W, N, ColumnUse::kWindow>(
      rows, job, [&](const auto& result, std::int64_t column, std::int64_t count) {
        common.deliver(result, column, count);
      });
  if (!has_all) count_nan_columns(common, meeting, *job.outcome);
}

namespace {

template <class T, class W, int N>
void launch_network(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  using Block = ColumnBlock<W, N>;
  const int ranks = launch.call.plan.ranks;
  const FusedLaunch::Pointers rows = launch.arriving();
  RowTable<kMaxRows> table{};
  // Pad the network's unused inputs with this rank's own row, which is in local memory.
  for (int i = 0; i < N; ++i) table.x[i] = rows[i < ranks ? i : launch.call.rank];
  ColumnJob job{.window = launch.call.plan.window,
                .columns = launch.columns.strips.columns,
                .outcome = has_all_columns(launch.call.shape)
                               ? launch.call.outcome
                               : fused_decision(launch.call).outcome};
  using Access = Pack<T, Block::kWords * W::kColumns>;
  job.is_aligned = are_aligned<Access>(std::span(table.x).first(static_cast<std::size_t>(N)));
  kernels::launch("fused_columns", fused_columns<T, W, N>,
                  launch.shape(part, sizeof(FusedColumnShared<W, N>)), stream, launch.job(), table,
                  job, part);
}

}  // namespace

void launch_fused_columns(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  with_dtype(launch.call.dtype, [&]<class T>(Type<T>) {
    using W = ColumnWord<T>;
    if (launch.call.plan.ranks <= 8) return launch_network<T, W, 8>(launch, part, stream);
    launch_network<T, W, 16>(launch, part, stream);
  });
}

}  // namespace byzccl::kernels
