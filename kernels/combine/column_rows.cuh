// SPDX-License-Identifier: MIT
// Loads the rows of a coordinate-wise kernel from memory into registers.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>

#include "kernels/combine/column_block.cuh"
#include "kernels/combine/mixes.cuh"
#include "kernels/device/column_words.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/rows.hpp"

namespace byzccl::kernels {

/// The arguments of a coordinate-wise kernel, apart from the vectors.
struct ColumnJob {
  Window window;
  std::int64_t columns = 0;
  const Mix* mixes = nullptr;   ///< null: the rows are the vectors
  int vectors = 0;              ///< number of input vectors, if the kernel forms the rows
  const void* terms = nullptr;  ///< for SummedRows
  rules::Outcome* outcome = nullptr;
  bool is_aligned = false;  ///< the rows are the vectors, aligned for one load per thread and row
};

/// The most blocks of a kernel that has a weight matrix. Each block loads it, which costs as much
/// as hundreds of columns.
inline constexpr std::int64_t kMaxMixingBlocks = 1024;

/// Loads a thread's V words of each row. The rows are the vectors, or copies of some of them.
template <class T, class W, int V, int kNetwork>
struct ColumnRows {
  using Found = RowsFound;
  using Block = ColumnBlock<W, kNetwork>;
  static constexpr int N = Block::kRows;
  static constexpr int kBlocks = kNetwork == kAnyRows ? Block::kBusyBlocks : Block::kBlocks;
  static constexpr int kWords = V;
  static constexpr int kColumns = V * W::kColumns;  ///< per thread

  /// If the vectors are the rows, the table is padded with a repeated row.
  const RowTable<kMaxRows>& vectors;
  const ColumnJob& job;
  RowsFound& found;
  int first_row = Block::first_row(job.window.rows);

  /// Fills `found` if there is a weight matrix. All threads of the block must call it.
  __device__ void find() const {
    if (job.mixes == nullptr) return;
    if (threadIdx.x == 0) found.odd = 0;
    __syncthreads();
    for (int i = static_cast<int>(threadIdx.x); i < job.window.rows;
         i += static_cast<int>(blockDim.x)) {
      const Mix& mix = job.mixes[i];
      const void* const x = mix.absent ? nullptr : vectors.x[mix.vector[0]];
      found.row[i] = x;
      if (x == nullptr || !is_aligned<Pack<T, kColumns>>(x)) {
        DeviceCounter(found.odd).fetch_add(1, ::cuda::memory_order_relaxed);
      }
    }
    __syncthreads();
  }

  /// Loads the words that start at `column`. Absent rows are infinite, and words beyond the last
  /// row are unspecified. Branches that apply to all rows are taken first; otherwise each load
  /// would wait for the previous one. `places` is the thread's scratch of N words.
  __device__ void load(std::int64_t column, std::int64_t count, const Strided<W>& places,
                       W (&words)[V][N]) const {
    const int rows = job.window.rows - first_row;
    if (count >= kColumns) {
      const auto vector = [&](int i) { return vectors.x[first_row + i]; };
      if (job.is_aligned) return load_together<true>(vector, column, words);
      if (job.mixes == nullptr) return load_together<false>(vector, column, words);
      const auto row = [&](int i) { return found.row[i < rows ? first_row + i : 0]; };
      if (found.odd == 0) return load_together<true>(row, column, words);
    }
#pragma unroll
    for (int v = 0; v < V; ++v) {
#pragma unroll 1  // a rare path, so keep the code small
      for (int i = 0; i < N; ++i) {
        const int at = v * W::kColumns;
        places[i] = i < rows ? word(first_row + i, column + at, count - at) : W{};
      }
#pragma unroll
      for (int i = 0; i < N; ++i) words[v][i] = places[i];
    }
  }

  /// Loads one word of row i, of any kind. Columns from `count` on are zero.
  __device__ W word(int i, std::int64_t column, std::int64_t count) const {
    W words[1] = {W::infinity()};
    const void* const x = job.mixes != nullptr ? found.row[i] : vectors.x[i];
    if (x == nullptr) return words[0];
    make_words(kernels::load<T, W::kColumns>(static_cast<const T*>(x) + column, count), words);
    return words[0];
  }

  /// Loads all columns in one access if `whole`, else word by word and element by element. All N
  /// loads are issued before the first is used, so `row` must repeat a row if there are fewer than
  /// N.
  template <bool whole, class Row>
  __device__ void load_together(const Row& row, std::int64_t column, W (&words)[V][N]) const {
    constexpr int kTogether = whole ? V : 1;  // words
    constexpr int kElements = kTogether * W::kColumns;
#pragma unroll
    for (int first = 0; first < V; first += kTogether) {
      Pack<T, kElements> elements[N];
#pragma unroll
      for (int i = 0; i < N; ++i) {
        const T* const x = static_cast<const T*>(row(i)) + column + first * W::kColumns;
        if constexpr (whole) {
          elements[i] = load_whole<Pack<T, kElements>>(x);
        } else {
#pragma unroll
          for (int k = 0; k < kElements; ++k) elements[i].value[k] = load_whole<T>(x + k);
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
