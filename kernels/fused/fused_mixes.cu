// SPDX-License-Identifier: MIT
// The second half of an all-reduce by a rule that sorts rows y = W x, such as bulyan or
// nnm+trimmed_mean. The first half and the barriers ("|") are those of kernels/fused/fused_sum.cu.
//
//   sharded         form the rows of the shard, sort, store its part in every output | done
//   ring, one-shot  form the rows, sort; the last block counts

#include "kernels/combine/combine_columns.cuh"
#include "kernels/combine/mixed_rows.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/fused/fused_launch.cuh"
#include "kernels/fused/nan_count.cuh"

namespace byzccl::kernels {
namespace {

template <class T, int N>
struct FusedMixShared {
  using Rows = MixedRows<T, N>;
  ColumnShared<typename Rows::Word, N, typename Rows::Found> columns;  // must be first
  MeetingShared meeting;
};

template <class T, int N>
__global__ void __launch_bounds__(kStripThreads, kResidentBlocks)
    fused_mixes(const __grid_constant__ FusedJob common,
                const __grid_constant__ RowTable<kMaxRows> vectors,
                const __grid_constant__ ColumnJob job) {
  using Rows = MixedRows<T, N>;
  static_assert(ColumnBlock<typename Rows::Word, N>::kThreads == kStripThreads);
  PeerMeeting meeting(common.peers, shared_memory<FusedMixShared<T, N>>().meeting);
  if (!meeting.goes_on()) return;
  combine_block<T, typename Rows::Word, N, ColumnUse::kWindow, Rows>(
      vectors, job, [&](const auto& result, std::int64_t column, std::int64_t count) {
        common.deliver(result, column, count);
      });
  count_nan_columns(common, meeting, *job.outcome);
}

template <class T, int N>
void launch_network(const FusedLaunch& launch, cudaStream_t stream) {
  const Plan& plan = launch.call.plan;
  const FusedLaunch::Pointers rows = launch.combined();
  const auto vectors = std::span(rows).first(static_cast<std::size_t>(plan.ranks));
  auto table = row_table<kMaxRows>(vectors);
  // Every rank pads with vector 0, as combine_mixes() does. The padding has a weight of 0, but it
  // can still change the sign of a zero.
  for (int i = plan.ranks; i < N; ++i) table.x[i] = rows[0];
  const ColumnJob job{.window = plan.window,
                      .columns = launch.columns.strips.columns,
                      .mixes = reinterpret_cast<const Mix*>(launch.decided() + launch.at.mix),
                      .vectors = plan.ranks,
                      .outcome = fused_decision(launch.call).outcome,
                      .is_aligned = are_aligned<Pack<T, MixedRows<T, N>::kWords>>(vectors)};
  kernels::launch("fused_mixes", fused_mixes<T, N>,
                  launch.shape(FusedPart::kCombine, sizeof(FusedMixShared<T, N>)), stream,
                  launch.job(), table, job);
}

}  // namespace

void launch_fused_mixes(const FusedLaunch& launch, cudaStream_t stream) {
  with_dtype(launch.call.dtype, [&]<class T>(Type<T>) {
    if (launch.call.plan.ranks <= 8) return launch_network<T, 8>(launch, stream);
    launch_network<T, kFusedRanks>(launch, stream);
  });
}

}  // namespace byzccl::kernels
