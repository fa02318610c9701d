// SPDX-License-Identifier: MIT
// Launches the kernels of weighted_sum.cuh.
#include "kernels/combine/weighted_sum.cuh"

#include <algorithm>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {

void weighted_sum(const Vectors& vectors, const void* mixes, const rules::Outcome* outcome,
                  void* out, cudaStream_t stream) {
  if (vectors.columns == 0) return;
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    const std::int64_t blocks = (vectors.columns + kSumWidth<T> - 1) / kSumWidth<T>;
    launch("weighted_sum", weighted_sum_kernel<T>,
           {.blocks = std::min(blocks, kMaxBlocks), .threads = kSumThreads}, stream,
           row_table<kMaxRows>(vectors.x), vectors.columns,
           are_aligned<Pack<T, kSumColumns<T>>>(vectors.x), static_cast<const Mix*>(mixes), outcome,
           static_cast<T*>(out));
  });
}

void wide_sum(const Vectors& vectors, const void* mixes, const rules::Outcome* outcome, float* out,
              cudaStream_t stream) {
  if (vectors.columns == 0) return;
  const auto run = [&]<class T>(Type<T>) {
    const std::int64_t blocks = (vectors.columns + kSumWidth<float> - 1) / kSumWidth<float>;
    launch("wide_sum", wide_sum_kernel<T>,
           {.blocks = std::min(blocks, kMaxBlocks), .threads = kSumThreads}, stream,
           row_table<kMaxRows>(vectors.x), vectors.columns,
           are_aligned<Pack<T, kSumColumns<float>>>(vectors.x), static_cast<const Mix*>(mixes),
           outcome, out);
  };
  vectors.dtype == DType::kFloat16 ? run(Type<Float16>{}) : run(Type<BFloat16>{});
}

void weigh_vector(const Vectors& vectors, const rules::Decision& decision, void* out,
                  cudaStream_t stream) {
  if (vectors.columns == 0) return;
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    const std::int64_t blocks = (vectors.columns + kWeighedWidth<T> - 1) / kWeighedWidth<T>;
    launch("weigh_vector", weigh_vector_kernel<T>, {.blocks = blocks, .threads = kSumThreads},
           stream, static_cast<const T*>(vectors.x[0]),
           static_cast<const T*>(vectors.x.size() > 1 ? vectors.x[1] : nullptr), vectors.columns,
           decision, static_cast<T*>(out));
  });
}

void form_rows(const Vectors& vectors, std::int64_t first_column, const void* mixes, int rows,
               const Formed& y, cudaStream_t stream) {
  if (y.columns == 0) return;
  with_dtype(vectors.dtype, [&]<class T>(Type<T>) {
    using C = Compute<T>;
    using Access = Pack<T, kSumColumns<C>>;
    constexpr std::int64_t kMaxBlocksPerRow = 4096;
    const std::int64_t blocks =
        std::min((y.columns + kSumWidth<C> - 1) / kSumWidth<C>, kMaxBlocksPerRow);
    const std::int64_t offset = first_column * static_cast<std::int64_t>(sizeof(T));
    launch("form_rows", form_rows_kernel<T>, {.blocks = rows * blocks, .threads = kSumThreads},
           stream, row_table<kMaxRows>(vectors.x), first_column, y.columns,
           are_aligned<Access>(vectors.x, offset), static_cast<const Mix*>(mixes),
           static_cast<unsigned>(blocks), y.stride, static_cast<C*>(y.data));
  });
}

}  // namespace byzccl::kernels
