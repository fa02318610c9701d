// SPDX-License-Identifier: MIT
// Launches the coordinate-wise kernel with the sorting network that fits the rows.
#include "kernels/combine/combine_columns.cuh"

#include <algorithm>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

template <class W, int N, ColumnUse use, class T>
void launch_kernel(const Vectors& vectors, ColumnJob job, T* out, cudaStream_t stream,
                   const Window* chosen = nullptr) {
  using Block = ColumnBlock<W, N>;
  using Access = Pack<T, Block::kWords * W::kColumns>;
  auto table = row_table<kMaxRows>(vectors.x);
  if (job.mixes == nullptr) {
    const int rows = job.window.rows;
    job.is_aligned = are_aligned<Access>(vectors.x.first(static_cast<std::size_t>(rows)));
    std::fill(table.x + rows, table.x + Block::slices(rows) * Block::kRows, table.x[0]);
  }
  const int width = Block::width(job.window.rows);
  launch("combine_columns", combine_columns_kernel<T, W, N, use>,
         {.blocks = std::min((job.columns + width - 1) / width,
                             job.mixes != nullptr ? kMaxMixingBlocks : kMaxBlocks),
          .threads = Block::kThreads,
          .shared = sizeof(ColumnShared<W, N>)},
         stream, table, job, chosen, out);
}

/// Launches the smallest network among N, Larger... that holds all rows.
template <class W, int N, int... Larger, class T>
void launch_smallest(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  if constexpr (sizeof...(Larger) > 0) {
    if (job.window.rows > N) return launch_smallest<W, Larger...>(vectors, job, out, stream);
  }
  if (job.window.kind == WindowKind::kMedian) {
    return launch_kernel<W, N, ColumnUse::kMiddle>(vectors, job, out, stream);
  }
  launch_kernel<W, N, ColumnUse::kWindow>(vectors, job, out, stream);
}

}  // namespace

template <class T>
void launch_columns(const Vectors& vectors, const ColumnJob& job, const Window* chosen, T* out,
                    cudaStream_t stream) {
  using W = ColumnWord<T>;
  if (job.window.rows > kSliceRows<W> || chosen != nullptr) {
    launch_kernel<W, kAnyRows, ColumnUse::kWindow>(vectors, job, out, stream, chosen);
  } else if constexpr (kSliceRows<W> == 32) {
    launch_smallest<W, 4, 8, 16, 24, 32>(vectors, job, out, stream);
  } else {
    launch_smallest<W, 4, 8, 16, 24, 32, 48, 64>(vectors, job, out, stream);
  }
}

// byzccl_split_by_dtype() in CMakeLists.txt defines these macros.
#if defined(BYZCCL_WITHOUT_16_BITS)
extern template void launch_columns(const Vectors&, const ColumnJob&, const Window*, Float16*,
                                    cudaStream_t);
extern template void launch_columns(const Vectors&, const ColumnJob&, const Window*, BFloat16*,
                                    cudaStream_t);
#endif
#if defined(BYZCCL_ONLY_DTYPE)
template void launch_columns(const Vectors&, const ColumnJob&, const Window*, BYZCCL_ONLY_DTYPE*,
                             cudaStream_t);
#else

void combine_columns(const Vectors& vectors, const Window& window, const void* mixes,
                     rules::Outcome* outcome, void* out, cudaStream_t stream,
                     const Window* chosen) {
  if (vectors.columns == 0) return;
  const ColumnJob job{.window = window,
                      .columns = vectors.columns,
                      .mixes = static_cast<const Mix*>(mixes),
                      .outcome = outcome};
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    launch_columns(vectors, job, chosen, static_cast<T*>(out), stream);
  });
}

#endif  // BYZCCL_ONLY_DTYPE

}  // namespace byzccl::kernels
