// SPDX-License-Identifier: MIT
// Launches the coordinate-wise kernel with the sorting network that fits the rows.
#include "kernels/combine/combine_columns.cuh"

#include <algorithm>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

template <class W, int N, ColumnUse use, class T>
void launch_kernel(const Vectors& vectors, ColumnJob job, T* out, cudaStream_t stream) {
  using Block = ColumnBlock<W, N>;
  using Access = Pack<T, Block::kWords * W::kColumns>;
  const std::int64_t offset = job.first_column * static_cast<std::int64_t>(sizeof(T));
  const auto rows = static_cast<std::size_t>(job.window.rows);
  job.is_aligned = job.mixes == nullptr && are_aligned<Access>(vectors.x.first(rows), offset);
  auto table = row_table<kMaxRows>(vectors.x);
  if constexpr (N > 0) {
    if (job.mixes == nullptr) {
      for (std::size_t i = rows; i < N; ++i) table.x[i] = table.x[0];
    }
  }
  const int width = Block::width(job.window.rows);
  const bool copies_rows = job.mixes != nullptr && job.formed == nullptr;
  launch("combine_columns", combine_columns_kernel<T, W, N, use>,
         {.blocks = std::min((job.columns + width - 1) / width,
                             copies_rows ? kMaxMixingBlocks : kMaxBlocks),
          .threads = Block::kThreads,
          .shared = sizeof(ColumnShared<W, N>)},
         stream, table, job, out);
}

template <class W, int N, class T>
void launch_network(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  if constexpr (N > 0) {
    if (job.window.kind == WindowKind::kMedian) {
      return launch_kernel<W, N, ColumnUse::kMiddle>(vectors, job, out, stream);
    }
  }
  launch_kernel<W, N, ColumnUse::kWindow>(vectors, job, out, stream);
}

/// Launches the smallest network among N, Larger... that holds all rows.
template <class W, int N, int... Larger, class T>
void launch_smallest(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  if constexpr (sizeof...(Larger) > 0) {
    if (job.window.rows > N) return launch_smallest<W, Larger...>(vectors, job, out, stream);
  }
  launch_network<W, N>(vectors, job, out, stream);
}

/// Handles up to 64 rows. If rows may be formed, it uses wide words, because those rows are in the
/// compute type and only the device knows which they are.
template <class T>
void launch_sorted(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  if constexpr (sizeof(T) == 2) {
    if (job.formed == nullptr) {
      return launch_smallest<PairWord<T>, 4, 8, 16, 24, 32, 48, 64>(vectors, job, out, stream);
    }
  }
  launch_smallest<WideWord<Compute<T>>, 4, 8, 16, 24, 32, 48, 64>(vectors, job, out, stream);
}

}  // namespace

template <class T>
void launch_columns(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  if (job.window.rows > 64) {
    return launch_network<WideWord<Compute<T>>, 0>(vectors, job, out, stream);
  }
  launch_sorted(vectors, job, out, stream);
}

// byzccl_split_by_dtype() in CMakeLists.txt defines these macros.
#if defined(BYZCCL_WITHOUT_16_BITS)
extern template void launch_columns(const Vectors&, const ColumnJob&, Float16*, cudaStream_t);
extern template void launch_columns(const Vectors&, const ColumnJob&, BFloat16*, cudaStream_t);
#endif
#if defined(BYZCCL_ONLY_DTYPE)
template void launch_columns(const Vectors&, const ColumnJob&, BYZCCL_ONLY_DTYPE*, cudaStream_t);
#else

void combine_columns(const Vectors& vectors, std::int64_t first_column, const Window& window,
                     const void* mixes, const Formed& y, rules::Outcome* outcome, void* out,
                     cudaStream_t stream) {
  if (y.columns == 0) return;
  const ColumnJob job{.window = window,
                      .first_column = first_column,
                      .columns = y.columns,
                      .mixes = static_cast<const Mix*>(mixes),
                      .formed = y.data,
                      .stride = y.stride,
                      .outcome = outcome};
  with_dtype(vectors.dtype,
             [&]<class T>(Type<T>) { launch_columns(vectors, job, static_cast<T*>(out), stream); });
}

#endif  // BYZCCL_ONLY_DTYPE

}  // namespace byzccl::kernels
