// SPDX-License-Identifier: MIT
// The block layout and the shared memory of the coordinate-wise kernels.

#pragma once

#include <cuda_runtime.h>

#include <byzccl/rule.hpp>
#include <byzccl/rules/team.hpp>

namespace byzccl::kernels {

/// The most rows of words W that a thread sorts, in 64 registers.
template <class W>
inline constexpr int kSliceRows = 256 / static_cast<int>(sizeof(W));

/// In place of a network's size: any number of rows. Several threads may share a column, and each
/// sorts one slice of kSliceRows rows.
inline constexpr int kAnyRows = 0;

/// How a block divides columns among its threads for a sorting network of N inputs, or for
/// kAnyRows. W is a word type of column_words.cuh.
template <class W, int N>
struct ColumnBlock {
  static constexpr int kRows = N == kAnyRows ? kSliceRows<W> : N;  ///< per thread
  /// A thread gets as many words per row (kWords) as 64 registers allow, up to 16 bytes. Two-column
  /// words get half as many, because each element needs a register when elements are loaded
  /// individually.
  static constexpr int kWide = W::kColumns == 1 ? 16 : 8;
  static constexpr int kWords = kRows > 2 * kWide ? 1 : kSliceRows<W> / (kRows > kWide ? 32 : 16);
  static constexpr int kThreads = 128;
  /// The minimum number of blocks per SM, which allows 128 registers per thread, or 168 above 32
  /// rows.
  static constexpr int kBlocks = (kRows > 32 ? 384 : 512) / kThreads;
  /// The same for a kernel that forms or merges rows. In float64 that takes 255 registers.
  static constexpr int kBusyBlocks = kBlocks * 4 / static_cast<int>(sizeof(W));

  /// Threads per column, a power of two.
  BYZCCL_HD static constexpr int slices(int rows) {
    int count = 1;
    while (N == kAnyRows && count * kRows < rows) count *= 2;
    return count;
  }
  /// Threads per slice. They are consecutive, so that their loads coalesce.
  BYZCCL_HD static constexpr int lanes(int rows) { return kThreads / slices(rows); }
  /// Columns per block.
  BYZCCL_HD static constexpr int width(int rows) { return lanes(rows) * kWords * W::kColumns; }

  /// The first row of the calling thread's slice.
  __device__ static int first_row(int rows) {
    return N != kAnyRows ? 0 : static_cast<int>(threadIdx.x) / lanes(rows) * kRows;
  }
};

/// The location of each row, if a weight matrix selects the rows.
struct RowsFound {
  const void* row[kMaxVectors];  ///< null: absent
  unsigned long long odd;        ///< count of rows that are absent or unaligned
};

template <class W, int N, class Found = RowsFound>
struct ColumnShared {
  using Block = ColumnBlock<W, N>;
  W words[Block::kRows * Block::kThreads];  ///< [rows, threads]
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
