// SPDX-License-Identifier: MIT
// Applies a coordinate-wise rule to the rows y = W x of more than kMaxMixed vectors.

#include <algorithm>

#include "kernels/combine/combine_columns.cuh"
#include "kernels/combine/summed_rows.cuh"
#include "kernels/device/block.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

union ListingShared {
  CountShared<kMaxVectors> count;
  ReduceShared<int, kMaxVectors> sum;
};

/// A block lists one slice of W, with a thread for each vector.
template <class C>
__global__ void __launch_bounds__(kMaxVectors)
    list_terms_kernel(const __grid_constant__ RowTable<kMaxRows> vectors, int ranks, int rows,
                      rules::Decision decision, SliceTerms<C>* slices) {
  SliceTerms<C>& slice = slices[blockIdx.x];
  const int rank = static_cast<int>(threadIdx.x);
  const int first = static_cast<int>(blockIdx.x) * SliceTerms<C>::kRows;
  RowSet used = 0;
  RowSet absent = 0;
  double weight = 0;
  bool differs = false;
  for (int i = 0; i < SliceTerms<C>::kRows && first + i < rows; ++i) {
    const bool is_absent = first + i >= decision.outcome->rows;
    if (is_absent) absent |= only_row(i);
    const double own =
        !is_absent && rank < ranks ? decision.weights[(first + i) * ranks + rank] : 0;
    if (own == 0) continue;
    differs = differs || (used != 0 && own != weight);
    used |= only_row(i);
    weight = own;
  }
  const int before = count_before<kMaxVectors>(used != 0);
  if (used != 0) {
    slice.terms[before] = {
        vectors.x[rank],
        {static_cast<std::uint32_t>(used), static_cast<std::uint32_t>(used >> 32)}};
    slice.weights[before] = static_cast<C>(weight);
  }
  if (rank + 1 == kMaxVectors) {
    int count = before + (used != 0);
    for (; count % SliceTerms<C>::kTogether != 0; ++count) {
      slice.terms[count] = {vectors.x[0], {}};
      slice.weights[count] = 0;
    }
    slice.count = count;
    slice.absent = absent;
  }
  __syncthreads();
  const int odd = reduce_block<kMaxVectors>(int{differs}, [](int a, int b) { return a + b; });
  if (rank == 0) slice.is_valid = odd == 0;
}

template <int N, class T>
void launch_network(const Vectors& vectors, const ColumnJob& job, const rules::Decision& decision,
                    void* scratch, T* out, cudaStream_t stream) {
  using Rows = SummedRows<T, N>;
  using Block = typename Rows::Block;
  const auto table = row_table<kMaxRows>(vectors.x);
  const int rows = job.window.rows;
  launch("list_terms", list_terms_kernel<Compute<T>>,
         {.blocks = Block::slices(rows), .threads = kMaxVectors, .shared = sizeof(ListingShared)},
         stream, table, job.vectors, rows, decision, static_cast<typename Rows::Terms*>(scratch));
  const int width = Block::width(rows);
  launch("combine_many_mixes",
         combine_columns_kernel<T, typename Rows::Word, N, ColumnUse::kWindow, Rows>,
         {.blocks = std::min((job.columns + width - 1) / width, kMaxBlocks),
          .threads = Block::kThreads,
          .shared = sizeof(ColumnShared<typename Rows::Word, N, typename Rows::Found>)},
         stream, table, job, nullptr, out);
}

}  // namespace

std::size_t many_mixes_scratch_bytes() {
  return kMaxVectors / SliceTerms<double>::kRows * sizeof(SliceTerms<double>);
}

void combine_many_mixes(const Vectors& vectors, const Plan& plan, const rules::Decision& decision,
                        const void* mixes, void* scratch, void* out, cudaStream_t stream) {
  if (vectors.columns == 0) return;
  const ColumnJob job{.window = plan.window,
                      .columns = vectors.columns,
                      .mixes = static_cast<const Mix*>(mixes),
                      .vectors = plan.ranks,
                      .terms = scratch,
                      .outcome = decision.outcome};
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    T* const to = static_cast<T*>(out);
    if constexpr (SliceTerms<Compute<T>>::kRows > 32) {
      if (plan.rows <= 32) return launch_network<32>(vectors, job, decision, scratch, to, stream);
    }
    launch_network<kAnyRows>(vectors, job, decision, scratch, to, stream);
  });
}

}  // namespace byzccl::kernels
