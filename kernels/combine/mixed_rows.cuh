// SPDX-License-Identifier: MIT
// Forms the rows y = W x of a few vectors for a coordinate-wise kernel. A thread loads its columns
// of all vectors once and forms every row in registers, just before the sort.

#pragma once

#include "kernels/combine/column_rows.cuh"

namespace byzccl::kernels {

/// W in a block's shared memory, for up to N rows and N vectors.
template <class C, int N>
struct MixesFound {
  alignas(16) C weight[N][N];  ///< [row, vector]; 0: none
  C divisor[N];
  C scale[N];
  unsigned used[N];  ///< bit mask of each row's vectors
  bool absent[N];
  bool are_copies;  ///< each row is a copy of one vector
  bool finishes;    ///< some row is divided, scaled or absent
  RowsFound rows;   ///< used if are_copies
};

/// The counterpart of ColumnRows for mixes of job.vectors <= N vectors.
template <class T, int N>
struct MixedRows {
  using C = Compute<T>;
  using Word = WideWord<C>;
  using Found = MixesFound<C, N>;
  /// Words per thread and row. The vectors need as many registers as the rows.
  static constexpr int kWords = 128 / (static_cast<int>(sizeof(C)) * N);
  static constexpr int kBlocks = ColumnBlock<Word, N>::kBusyBlocks;
  using Sent = ColumnRows<T, Word, kWords, N>;

  const RowTable<kMaxRows>& vectors;  ///< padded to N by repeating the first
  const ColumnJob& job;
  Found& found;

  /// Fills `found`. All threads of the block must call it.
  __device__ void find() const {
    const int i = static_cast<int>(threadIdx.x);
    if (i < N) {
      for (int k = 0; k < N; ++k) found.weight[i][k] = 0;
      found.used[i] = 0;
      found.absent[i] = false;
      found.divisor[i] = 1;
      found.scale[i] = 1;
      if (i < job.window.rows) list(i);
    }
    __syncthreads();
    if (i == 0) {
      found.are_copies = true;
      found.finishes = false;
      found.rows.odd = job.is_aligned ? 0 : 1;
      for (int row = 0; row < job.window.rows; ++row) {
        found.are_copies = found.are_copies && job.mixes[row].copies;
        found.finishes =
            found.finishes || found.absent[row] || found.divisor[row] != 1 || found.scale[row] != 1;
        if (found.absent[row]) ++found.rows.odd;
      }
    }
    __syncthreads();
  }

  /// As ColumnRows::load().
  __device__ void load(std::int64_t column, std::int64_t count, const Strided<Word>& places,
                       Word (&words)[kWords][N]) const {
    if (found.are_copies) {  // copy exactly, including the sign of a zero
      ColumnJob as_rows;
      as_rows.window.rows = job.window.rows;
      as_rows.mixes = job.mixes;
      return Sent{vectors, as_rows, found.rows}.load(column, count, places, words);
    }
    ColumnJob as_sent;
    as_sent.window.rows = job.vectors;
    as_sent.is_aligned = job.is_aligned;
    const Sent sent{vectors, as_sent, found.rows};
    Word x[kWords][N];
    sent.load(column, count, places, x);
    unsigned bad[kWords] = {};
    const bool finishes = take_out_bad(x, bad) || found.finishes;
#pragma unroll
    for (int i = 0; i < N; ++i) {
      C y[kWords];
#pragma unroll
      for (int v = 0; v < kWords; ++v) y[v] = -C(0);
#pragma unroll
      for (int k = 0; k < N; ++k) {  // a weight of 0 changes nothing but the sign of a zero
        const C weight = found.weight[i][k];
#pragma unroll
        for (int v = 0; v < kWords; ++v) y[v] = fused(weight, x[v][k].value, y[v]);
      }
#pragma unroll
      for (int v = 0; v < kWords; ++v) words[v][i] = Word{y[v]};
    }
    if (!finishes) return;
#pragma unroll
    for (int v = 0; v < kWords; ++v) {
#pragma unroll
      for (int i = 0; i < N; ++i) places[i] = words[v][i];
#pragma unroll 1  // divisions expand to many instructions
      for (int i = 0; i < job.window.rows; ++i) {
        const bool is_bad = found.absent[i] || (found.used[i] & bad[v]) != 0;
        const C y = places[i].value / found.divisor[i] * found.scale[i];
        places[i] = is_bad ? Word::infinity() : Word{y};
      }
#pragma unroll
      for (int i = 0; i < N; ++i) words[v][i] = places[i];
    }
  }

 private:
  /// Loads row i of W, in one thread. Entries of unused vectors keep their defaults.
  __device__ void list(int i) const {
    const Mix& mix = job.mixes[i];
    const bool plain = mix.divisor > 0 || mix.copies;
    for (int k = 0; k < mix.count; ++k) {
      const int vector = mix.vector[k];
      found.weight[i][vector] = plain ? C(1) : static_cast<C>(mix.weight[k]);
      found.used[i] |= 1u << vector;
    }
    found.rows.row[i] = mix.copies && !mix.absent ? vectors.x[mix.vector[0]] : nullptr;
    found.absent[i] = mix.absent;
    if (mix.divisor > 1) found.divisor[i] = static_cast<C>(mix.divisor);
    found.scale[i] = static_cast<C>(mix.scale);
  }

  /// Replaces non-finite elements with zeros, because even a weight of 0 would turn them into NaN.
  /// Returns whether there were any, and sets in `bad` a mask of the affected vectors for each
  /// word.
  __device__ static bool take_out_bad(Word (&x)[kWords][N], unsigned (&bad)[kWords]) {
    FiniteCheck<Word> check;
#pragma unroll
    for (int v = 0; v < kWords; ++v) {
#pragma unroll
      for (int k = 0; k < N; ++k) check.add(x[v][k]);
    }
    if (check.passes()) return false;
#pragma unroll
    for (int v = 0; v < kWords; ++v) {
#pragma unroll
      for (int k = 0; k < N; ++k) {
        if (x[v][k].replace_bad() == 0) continue;
        bad[v] |= 1u << k;
        x[v][k] = Word{};
      }
    }
    return true;
  }
};

}  // namespace byzccl::kernels
