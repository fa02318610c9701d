// SPDX-License-Identifier: MIT
// The block layout and the shared memory of the coordinate-wise kernels.

#pragma once

#include <byzccl/rules/team.hpp>

#include "kernels/combine/column_rows.cuh"

namespace byzccl::kernels {

/// How a block divides columns among its threads for a sorting network of N inputs. N = 0 means any
/// number of rows, sorted in shared memory. W is a word type of column_words.cuh.
template <class W, int N>
struct ColumnBlock {
  /// Maximum words in shared memory.
  static constexpr int kPlaces = 32768 / static_cast<int>(sizeof(W));
  static constexpr int kRegisters = 256 / static_cast<int>(sizeof(W));
  /// A thread gets as many words per row (kWords) as 64 registers allow, up to 16 bytes. Two-column
  /// words get half as many, because each element needs a register when elements are loaded
  /// individually.
  static constexpr int kWide = W::kColumns == 1 ? 16 : 8;
  static constexpr int kWords = N == 0 || N > 2 * kWide ? 1 : kRegisters / (N > kWide ? 32 : 16);
  static constexpr int kThreads = N == 0 ? 32 : N * 128 <= kPlaces ? 128 : 64;
  /// The minimum number of blocks per SM, which allows 128 registers per thread, or 168 if N > 32.
  static constexpr int kBlocks = (N > 32 ? 384 : 512) / kThreads;

  /// Words per row in a block. Above 64 rows, shared memory limits them.
  BYZCCL_HD static constexpr int words(int rows) {
    if (N > 0) return kThreads * kWords;
    return kPlaces / rows < kThreads ? kPlaces / rows : kThreads;
  }
  /// Columns per block.
  BYZCCL_HD static constexpr int width(int rows) { return words(rows) * W::kColumns; }
};

template <class W, int N, class Found = RowsFound>
struct ColumnShared {
  using Block = ColumnBlock<W, N>;
  W words[N == 0 ? Block::kPlaces : N * Block::kThreads];  ///< [rows, threads]
  Found found;
};

/// A strided view of words in shared memory, with one word per row.
template <class W>
struct Strided {
  W* first;
  int stride;
  __device__ W& operator[](int i) const { return first[i * stride]; }
  __device__ Strided from(int i) const { return {&(*this)[i], stride}; }
};

/// One column of an array of words, in registers or Strided.
template <class Words>
struct SortedColumn {
  const Words& words;
  int column;  ///< index within a word
  __device__ auto operator[](int i) const { return words[i][column]; }
};

}  // namespace byzccl::kernels
