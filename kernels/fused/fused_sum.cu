// SPDX-License-Identifier: MIT
// Launches the kernel of fused_sum.cuh.
#include "kernels/fused/fused_sum.cuh"

#include "kernels/device/launch_kernel.cuh"
#include "kernels/fused/fused_launch.cuh"

namespace byzccl::kernels {
namespace {

template <class T, int N>
void launch_rows(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  const FusedCall& call = launch.call;
  const auto ranks = static_cast<std::size_t>(call.plan.ranks);
  FusedSumJob job{.part = part, .common = launch.job(), .memory = call.memory, .at = launch.at};
  const FusedLaunch::Pointers kept = launch.combined();
  for (std::size_t i = 0; i < ranks; ++i) {
    job.combined.x[i] = kept[i];
  }
  job.combined.x[ranks] = launch.previous();
  const std::size_t combined = ranks + (job.combined.x[ranks] != nullptr);
  job.combined_aligned =
      are_aligned<Pack<T, kSumColumns<T>>>(std::span(job.combined.x).first(combined));

  // Pad unused rows with the rank's own vector. If D has an extra line, it uses the last row.
  FusedLaunch::Pointers places = kept;
  for (std::size_t i = ranks; i < places.size(); ++i) places[i] = kept[call.rank];
  if (call.plan.lines > call.plan.n) places[N - 1] = launch.previous();
  const std::span<const void* const> rows(places.data(), N);
  job.rows_aligned = are_aligned_but_zero<Pack<T, kRowColumns<T, N>>>(rows);

  kernels::launch("fused_sum", fused_sum<T, N>,
                  {.blocks = launch.blocks,
                   .threads = kStripThreads,
                   .shared = sizeof(FusedSumShared<T, N>),
                   .together = true},
                  stream, job, row_table<N>(rows));
}

}  // namespace

void launch_fused_sum(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  with_dtype(launch.call.dtype, [&]<class T>(Type<T>) {
    const int rows = kernel_rows(launch.call.plan.lines, launch.call.dtype);
    if constexpr (sizeof(T) < 8) {
      if constexpr (sizeof(T) == 4) {
        if (rows == 14) return launch_rows<T, 14>(launch, part, stream);
      }
      if (rows == 16) return launch_rows<T, 16>(launch, part, stream);
    }
    launch_rows<T, 8>(launch, part, stream);
  });
}

}  // namespace byzccl::kernels
