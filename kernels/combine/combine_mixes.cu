// SPDX-License-Identifier: MIT
// Applies a coordinate-wise rule to the rows y = W x, reading the vectors only once.

#include <algorithm>

#include "kernels/combine/combine_columns.cuh"
#include "kernels/combine/mixed_rows.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

template <class T, int N, ColumnUse use>
void launch_kernel(const Vectors& vectors, const ColumnJob& job, T* out, cudaStream_t stream) {
  using Rows = MixedRows<T, N>;
  using Word = typename Rows::Word;
  constexpr int kThreads = ColumnBlock<Word, N>::kThreads;
  constexpr std::int64_t kWidth = std::int64_t{kThreads} * Rows::kWords;
  auto table = row_table<kMaxRows>(vectors.x);
  for (std::size_t i = vectors.x.size(); i < N; ++i) table.x[i] = table.x[0];
  launch("combine_mixes", combine_columns_kernel<T, Word, N, use, Rows>,
         {.blocks = std::min((job.columns + kWidth - 1) / kWidth, kMaxMixingBlocks),
          .threads = kThreads,
          .shared = sizeof(ColumnShared<Word, N, typename Rows::Found>)},
         stream, table, job, nullptr, out);
}

template <int N, class T>
void launch_use(const Vectors& vectors, ColumnJob job, T* out, cudaStream_t stream) {
  job.is_aligned = are_aligned<Pack<T, MixedRows<T, N>::kWords>>(vectors.x);
  if (job.window.kind == WindowKind::kMedian) {
    return launch_kernel<T, N, ColumnUse::kMiddle>(vectors, job, out, stream);
  }
  launch_kernel<T, N, ColumnUse::kWindow>(vectors, job, out, stream);
}

}  // namespace

void combine_mixes(const Vectors& vectors, const Window& window, const void* mixes,
                   rules::Outcome* outcome, void* out, cudaStream_t stream) {
  if (vectors.columns == 0) return;
  const int count = static_cast<int>(vectors.x.size());
  ColumnJob job;
  job.window = window;
  job.columns = vectors.columns;
  job.mixes = static_cast<const Mix*>(mixes);
  job.vectors = count;
  job.outcome = outcome;
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    T* const to = static_cast<T*>(out);
    if (std::max(window.rows, count) <= 8) return launch_use<8>(vectors, job, to, stream);
    launch_use<kMaxMixed>(vectors, job, to, stream);
  });
}

}  // namespace byzccl::kernels
