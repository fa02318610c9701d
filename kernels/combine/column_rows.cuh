// SPDX-License-Identifier: MIT
// Loads the rows of a coordinate-wise kernel from memory into registers.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>
#include <type_traits>

#include "kernels/combine/mixes.cuh"
#include "kernels/device/column_words.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/rows.hpp"

namespace byzccl::kernels {

/// The arguments of a coordinate-wise kernel, apart from the vectors.
struct ColumnJob {
  Window window;
  std::int64_t first_column = 0;  ///< offset into the vectors and the output
  std::int64_t columns = 0;
  const Mix* mixes = nullptr;    ///< null: the rows are the vectors
  int vectors = 0;               ///< number of input vectors, if the kernel forms the rows
  const void* formed = nullptr;  ///< [rows, stride] of the compute type, at first_column
  std::int64_t stride = 0;
  rules::Outcome* outcome = nullptr;
  bool is_aligned = false;  ///< the rows are the vectors, aligned for one load per thread and row
};

/// The most blocks of a kernel that has a weight matrix. Each block loads it, which costs as much
/// as hundreds of columns.
inline constexpr std::int64_t kMaxMixingBlocks = 1024;

/// The location of each row, if the rows are defined by a weight matrix.
struct RowsFound {
  const void* row[kMaxVectors];         ///< null: absent
  std::uint8_t is_formed[kMaxVectors];  ///< the row is of the compute type
  /// Count of rows that are absent, unaligned, or unlike the first in type.
  unsigned long long odd;
};

/// Loads the rows for a sorting network of N inputs; N = 0 means any number.
template <class T, class W, int V, int N>
struct ColumnRows {
  using C = Compute<T>;
  using Found = RowsFound;
  static constexpr int kWords = V;
  static constexpr int kColumns = V * W::kColumns;  ///< per thread
  /// Whether a row may have a wider type than T. Two-column words are never used for formed rows.
  static constexpr bool kMayBeWider = W::kColumns == 1 && !std::is_same_v<T, C>;

  /// If the vectors are the rows and there are fewer than N, the table is padded with a repeated
  /// row.
  const RowTable<kMaxRows>& vectors;
  const ColumnJob& job;
  RowsFound& found;

  /// Fills `found` if there is a weight matrix. All threads of the block must call it.
  __device__ void find() const {
    if (job.mixes == nullptr) return;
    if (threadIdx.x == 0) found.odd = 0;
    __syncthreads();
    const bool first_is_formed = !job.mixes[0].copies;
    for (int i = static_cast<int>(threadIdx.x); i < job.window.rows;
         i += static_cast<int>(blockDim.x)) {
      const Mix& mix = job.mixes[i];
      const bool formed = !mix.copies;
      const void* x =
          formed ? static_cast<const void*>(static_cast<const C*>(job.formed) + i * job.stride)
                 : static_cast<const T*>(vectors.x[mix.vector[0]]) + job.first_column;
      if (mix.absent) x = nullptr;
      found.row[i] = x;
      found.is_formed[i] = formed;
      const bool aligned =
          formed ? is_aligned<Pack<C, kColumns>>(x) : is_aligned<Pack<T, kColumns>>(x);
      const bool same_type = std::is_same_v<T, C> || formed == first_is_formed;
      if (x == nullptr || !aligned || !same_type) {
        DeviceCounter(found.odd).fetch_add(1, ::cuda::memory_order_relaxed);
      }
    }
    __syncthreads();
  }

  /// Loads the words that start at `column`. Absent rows are infinite, and words beyond the last
  /// row are unspecified. Branches that apply to all rows are taken first; otherwise each load
  /// would wait for the previous one. `places` is the thread's scratch of N words, `stride` apart.
  __device__ void load(std::int64_t column, std::int64_t count, W* places, int stride,
                       W (&words)[V][N]) const {
    if (count >= kColumns) {
      const auto vector = [&](int i) { return vectors.x[i]; };
      const std::int64_t first = job.first_column + column;
      if (job.is_aligned) return load_together<T, true>(vector, first, words);
      if (job.mixes == nullptr) return load_together<T, false>(vector, first, words);
      const auto row = [&](int i) { return found.row[i < job.window.rows ? i : 0]; };
      if constexpr (kMayBeWider) {
        if (found.odd == 0 && found.is_formed[0]) return load_together<C, true>(row, column, words);
      }
      if (found.odd == 0) return load_together<T, true>(row, column, words);
    }
#pragma unroll
    for (int v = 0; v < V; ++v) {
#pragma unroll 1  // a rare path, so keep the code small
      for (int i = 0; i < N; ++i) {
        places[i * stride] =
            i < job.window.rows ? word(i, column + v * W::kColumns, count - v * W::kColumns) : W{};
      }
#pragma unroll
      for (int i = 0; i < N; ++i) words[v][i] = places[i * stride];
    }
  }

  /// Loads one word of row i, of any kind. Columns from `count` on are zero.
  __device__ W word(int i, std::int64_t column, std::int64_t count) const {
    W words[1] = {W::infinity()};
    const void* const x = job.mixes != nullptr
                              ? found.row[i]
                              : static_cast<const T*>(vectors.x[i]) + job.first_column;
    if (x == nullptr) return words[0];
    if constexpr (kMayBeWider) {
      if (job.mixes != nullptr && found.is_formed[i]) {
        make_words(kernels::load<C, 1>(static_cast<const C*>(x) + column, count), words);
        return words[0];
      }
    }
    make_words(kernels::load<T, W::kColumns>(static_cast<const T*>(x) + column, count), words);
    return words[0];
  }

  /// Loads elements of type X: all columns in one access if `whole`, else word by word and element
  /// by element. All N loads are issued before the first is used, so `row` must repeat a row if
  /// there are fewer than N.
  template <class X, bool whole, class Row>
  __device__ void load_together(const Row& row, std::int64_t column, W (&words)[V][N]) const {
    constexpr int kTogether = whole ? V : 1;  // words
    constexpr int kElements = kTogether * W::kColumns;
#pragma unroll
    for (int first = 0; first < V; first += kTogether) {
      Pack<X, kElements> elements[N];
#pragma unroll
      for (int i = 0; i < N; ++i) {
        const X* const x = static_cast<const X*>(row(i)) + column + first * W::kColumns;
        if constexpr (whole) {
          elements[i] = load_whole<Pack<X, kElements>>(x);
        } else {
#pragma unroll
          for (int k = 0; k < kElements; ++k) elements[i].value[k] = load_whole<X>(x + k);
        }
      }
#if defined(__CUDA_ARCH__)
      // Without this barrier, ptxas uses each row before it loads the next, to save registers.
      // There are no registers to spare above 32 rows, or for the element addresses of 32 rows.
      if constexpr (N <= (whole ? 32 : 16)) __syncwarp(__activemask());
#endif
#pragma unroll
      for (int i = 0; i < N; ++i) {
        W loaded[kTogether];
        make_words(elements[i], loaded);
#pragma unroll
        for (int v = 0; v < kTogether; ++v) words[first + v][i] = loaded[v];
      }
    }
  }
};

}  // namespace byzccl::kernels
