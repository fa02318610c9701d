// SPDX-License-Identifier: MIT
// Launches the kernel of fused_columns.cuh.
#include "kernels/fused/fused_columns.cuh"

#include "kernels/device/launch_kernel.cuh"
#include "kernels/fused/fused_launch.cuh"

namespace byzccl::kernels {
namespace {

template <class T, class W, int N>
void launch_network(const FusedLaunch& launch, cudaStream_t stream) {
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
                  {.blocks = launch.blocks,
                   .threads = kStripThreads,
                   .shared = sizeof(FusedColumnShared<W, N>),
                   .together = true},
                  stream, launch.job(), table, job);
}

}  // namespace

void launch_fused_columns(const FusedLaunch& launch, cudaStream_t stream) {
  with_dtype(launch.call.dtype, [&]<class T>(Type<T>) {
    using W = std::conditional_t<sizeof(T) == 2, PairWord<T>, WideWord<Compute<T>>>;
    if (launch.call.plan.ranks <= 8) return launch_network<T, W, 8>(launch, stream);
    launch_network<T, W, 16>(launch, stream);
  });
}

}  // namespace byzccl::kernels
