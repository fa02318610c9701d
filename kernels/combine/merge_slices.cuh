// SPDX-License-Identifier: MIT
// Merges the sorted slices of a column, which lie in the registers of several threads. The merge
// is bitonic (Batcher 1968), and only its comparators between slices go through shared memory.

#pragma once

#include "kernels/combine/column_block.cuh"
#include "kernels/device/column_words.cuh"

namespace byzccl::kernels {

/// Sorts a bitonic sequence.
template <int kApart, class W, int N>
__device__ void sort_bitonic(W (&slice)[N]) {
#pragma unroll
  for (int i = 0; i < N; ++i) {
    if ((i & kApart) == 0) compare_exchange(slice[i], slice[i + kApart]);
  }
  if constexpr (kApart > 1) sort_bitonic<kApart / 2>(slice);
}

/// Keeps the greater, or else the lesser, of each word and the other slice's.
template <bool kGreater, class W, int N>
__device__ void keep_half(const Strided<W>& other, W (&slice)[N]) {
#pragma unroll
  for (int i = 0; i < N; ++i) {
    W low = slice[i];
    W high = other[i];
    compare_exchange(low, high);
    slice[i] = kGreater ? high : low;
  }
}

/// Returns the calling thread's sorted column, in the block's `shared` words. The threads of a
/// column are `lanes` apart. All threads of the block must call it.
template <class W, int N>
__device__ Strided<W> merge_slices(W (&slice)[N], int lanes, W* shared) {
  constexpr int kThreads = ColumnBlock<W, kAnyRows>::kThreads;
  const int thread = static_cast<int>(threadIdx.x);
#pragma unroll 1
  for (int run = lanes; run < kThreads; run *= 2) {  // It merges the runs of `run` threads.
#pragma unroll 1
    for (int apart = run; apart >= lanes; apart /= 2) {
#pragma unroll
      for (int i = 0; i < N; ++i) shared[i * kThreads + thread] = slice[i];
      __syncthreads();
      // The first comparators take the other run from its end.
      const int last = (N - 1) * kThreads;
      const Strided<W> other =
          apart == run ? Strided<W>{shared + last + (thread ^ (2 * run - lanes)), -kThreads}
                       : Strided<W>{shared + (thread ^ apart), kThreads};
      (thread & apart) != 0 ? keep_half<true>(other, slice) : keep_half<false>(other, slice);
      __syncthreads();
    }
    sort_bitonic<N / 2>(slice);
  }
  const Strided<W> column{shared + thread % lanes, lanes};
  const Strided<W> own = column.from(thread / lanes * N);
#pragma unroll
  for (int i = 0; i < N; ++i) own[i] = slice[i];
  __syncthreads();
  return column;
}

}  // namespace byzccl::kernels
