// SPDX-License-Identifier: MIT
// The sums of byzccl/column_sums.hpp. A block adds all rows of some columns, so the order is fixed
// and no scratch memory is needed.

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/device/vector_table.cuh"
#include "kernels/replica_sums.hpp"

namespace byzccl::kernels {
namespace {

/// A block's threads, and their partial sums. Each warp reads neighbouring columns of one row.
struct ColumnStrip {
  static constexpr int kWidth = 32, kHeight = 8, kSize = kWidth * kHeight;
  static constexpr int kLoads = 16;  ///< Each thread has so many in flight.

  double partial[kHeight][kWidth];
};

template <class T>
__device__ double sum_every_strip_row(const T* x, std::int64_t d, std::int64_t first) {
  constexpr std::int64_t kRowsApart = ColumnStrip::kHeight * kSummedColumns;
  double sum = 0;
  for (; first + (ColumnStrip::kLoads - 1) * kRowsApart < d;
       first += ColumnStrip::kLoads * kRowsApart) {
    T values[ColumnStrip::kLoads];
#pragma unroll
    for (int k = 0; k < ColumnStrip::kLoads; ++k) values[k] = x[first + k * kRowsApart];
#pragma unroll
    for (const T value : values) sum += widen(value);
  }
  for (; first < d; first += kRowsApart) sum += widen(x[first]);
  return sum;
}

template <class T>
__global__ void __launch_bounds__(ColumnStrip::kSize)
    column_sums_kernel(const __grid_constant__ VectorTable<const void*> table, float* sums) {
  const auto own = table.share();
  auto& strip = shared_memory<ColumnStrip>();
  const unsigned row = threadIdx.x / ColumnStrip::kWidth, lane = threadIdx.x % ColumnStrip::kWidth;
  for (unsigned first = own.block * ColumnStrip::kWidth;
       first < kSummedColumns && first < own.vector.d; first += own.blocks * ColumnStrip::kWidth) {
    const unsigned column = first + lane;
    if (column < kSummedColumns) {
      strip.partial[row][lane] = sum_every_strip_row(static_cast<const T*>(own.vector.x),
                                                     own.vector.d, row * kSummedColumns + column);
    }
    __syncthreads();
    if (row == 0 && column < kSummedColumns) {
      double sum = 0;
      for (const auto& of_row : strip.partial) sum += of_row[lane];
      sums[own.vector.index * kSummedColumns + column] = static_cast<float>(sum);
    }
    __syncthreads();
  }
}

}  // namespace

void column_sums(std::span<const VectorView> vectors, float* sums, cudaStream_t stream) {
  constexpr std::int64_t kBytesOfBlock = 16 << 10;
  constexpr std::int64_t kColumnStrips =
      (kSummedColumns + ColumnStrip::kWidth - 1) / ColumnStrip::kWidth;
  for_each_table(vectors, kBytesOfBlock, kColumnStrips,
                 [&]<class T>(Type<T>, const VectorTable<const void*>& table) {
                   launch("column_sums", column_sums_kernel<T>,
                          {table.blocks(), ColumnStrip::kSize, sizeof(ColumnStrip)}, stream, table,
                          sums);
                 });
}

}  // namespace byzccl::kernels
