// SPDX-License-Identifier: MIT
// Sums of squared differences of a few rows.
//
//   rows      N rows of T           each element read once
//   partials  [strips, pairs]       float64: what each strip adds to each pair
//
// A block takes a strip. A thread keeps the sums of all pairs in registers over its at most 64
// columns, in float32 (float64 for float64 rows); warps add theirs by a tree of shuffles, and the
// block adds its warps in order, in float64. Which columns a thread takes does not depend on how
// the rows are aligned, so neither does the result.

#pragma once

#include "kernels/device/elements.cuh"
#include "kernels/device/rows.hpp"
#include "kernels/device/warp_sums.cuh"
#include "kernels/distances/row_scales.cuh"
#include "kernels/distances/strips.hpp"

namespace byzccl::kernels {

/// Columns per access: 16 bytes, or 8 bytes if many rows must share the registers with their sums.
template <class T, int N>
inline constexpr int kRowColumns =
    (sizeof(T) == 2 && N > 8) || (sizeof(T) == 4 && N > 14) ? kWidest<T> / 2 : kWidest<T>;

/// The target number of blocks per SM, given that a thread needs registers for its sums, its rows
/// and 44 more. While one block starts or reduces its sums, the others keep memory busy.
template <class T, int N>
constexpr int strip_blocks() {
  constexpr int kSums = rules::pair_count(N) * static_cast<int>(sizeof(Compute<T>)) / 4;
  constexpr int kRows = N * kRowColumns<T, N> * static_cast<int>(sizeof(T)) / 4;
  constexpr int kWidened = sizeof(T) == 2 ? 2 * N : 0;
  constexpr int kBlocks = 65536 / kStripThreads / (kSums + kRows + kWidened + 44);
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ < 800
  return std::min(kBlocks, 1024 / kStripThreads);  // An SM of sm_75 runs only 1,024 threads.
#else
  return kBlocks;
#endif
}

/// Writes out [pairs] for the columns of one strip. The last row may be null, which means the zero
/// vector. `aligned` means that all rows are aligned for kRowColumns elements. Without `volatile`,
/// the compiler would keep the `scales` in registers, of which the sums leave none. With
/// kLacksRegisters, unaligned rows are loaded element by element.
template <class T, int N, bool kLacksRegisters = false>
__device__ void strip_pairs(const void* const (&rows)[N], bool aligned, ColumnRange columns,
                            double* out, const volatile Compute<T>* scales = nullptr) {
  using C = Compute<T>;
  constexpr int kColumns = kRowColumns<T, N>;
  constexpr int kPairs = rules::pair_count(N);
  C sums[kPairs];
#pragma unroll
  for (int p = 0; p < kPairs; ++p) sums[p] = 0;
  for (std::int64_t column = columns.begin + threadIdx.x * kColumns; column < columns.end;
       column += kStripThreads * kColumns) {
    const std::int64_t count = columns.end - column;
    Pack<T, kColumns> x[N];
    const auto load_rows = [&](const auto& load_row) {
#pragma unroll
      for (int i = 0; i < N; ++i) {
        const T* row = static_cast<const T*>(rows[i]);
        x[i] = i == N - 1 && row == nullptr ? Pack<T, kColumns>{} : load_row(row + column);
      }
    };
    // The tests are hoisted, because one for each row cost as much as its pairs.
    if (count < kColumns || (!aligned && kLacksRegisters)) {
      load_rows([=](const T* from) { return load_first<T, kColumns>(from, count); });
    } else if (aligned || kLacksRegisters) {
      load_rows([](const T* from) { return load_whole<Pack<T, kColumns>>(from); });
    } else {
      load_rows([](const T* from) { return load_unaligned<T, kColumns>(from); });
    }
#pragma unroll
    for (int v = 0; v < kColumns; ++v) {
      C y[N];
#pragma unroll
      for (int i = 0; i < N; ++i) y[i] = to_compute(x[i].value[v]);
      if (scales != nullptr) {
#pragma unroll
        for (int i = 0; i < N; ++i) y[i] *= scales[i];
      }
#pragma unroll
      for (int i = 0; i < N; ++i) {
#pragma unroll
        for (int j = i + 1; j < N; ++j) {
          const C difference = y[i] - y[j];
          C& sum = sums[rules::pair_index(i, j, N)];
          sum = fused(difference, difference, sum);
        }
      }
    }
  }
  sum_over_block<C, kPairs>(sums, out);
}

template <class C, int N>
struct PairsShared {
  StripShared<C, rules::pair_count(N)> sums;  // must be first: strip_pairs() expects offset 0
  C scales[N];
};

template <class T, int N>
__global__ void __launch_bounds__(kStripThreads, (strip_blocks<T, N>()))
    pairwise_registers(const __grid_constant__ RowTable<N> rows, Scales scales, bool aligned,
                       Strips strips, double* partials) {
  using C = Compute<T>;
  auto& shared = shared_memory<PairsShared<C, N>>();
  const int row = static_cast<int>(threadIdx.x);
  if (scales.factors != nullptr) {
    if (row < N) shared.scales[row] = scale_of<C>(scales, row);
    __syncthreads();
  }
  const std::int64_t strip = blockIdx.x;
  constexpr bool kLacksRegisters = sizeof(T) == 2 && N > 8;  // on sm_100
  strip_pairs<T, N, kLacksRegisters>(rows.x, aligned, strips.at(strip),
                                     partials + strip * rules::pair_count(N),
                                     scales.factors != nullptr ? shared.scales : nullptr);
}

/// Writes squared norms to partials [strips, n], with one block for each strip of each row.
template <class T>
__global__ void __launch_bounds__(kStripThreads)
    row_norms(const __grid_constant__ RowTable<kMaxRows> rows, int n, bool aligned, Strips strips,
              double* partials) {
  const std::int64_t strip = blockIdx.x / static_cast<unsigned>(n);
  const void* const pair[2] = {rows.x[blockIdx.x % static_cast<unsigned>(n)], nullptr};
  strip_pairs<T, 2>(pair, aligned, strips.at(strip), partials + blockIdx.x);
}

}  // namespace byzccl::kernels
