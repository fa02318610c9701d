// SPDX-License-Identifier: MIT
// Forms the rows y = W x of many vectors for a coordinate-wise kernel. A thread keeps its columns
// of all rows in registers, loads each vector once, and adds it to the rows that use it.

#pragma once

#include "kernels/combine/column_rows.cuh"
#include "kernels/device/warp_rows.cuh"

namespace byzccl::kernels {

/// The weights of one slice of W, by vector.
template <class C>
struct SliceTerms {
  static constexpr int kRows = kSliceRows<C>;
  static constexpr int kTogether = 8;  ///< loads in flight

  struct alignas(16) Term {
    const void* x;
    /// The RowSet with a weight for x. The compiler tests seven bits of such a half at once.
    std::uint32_t rows[2];
  };
  Term terms[kMaxVectors];  ///< [count] in ascending order
  C weights[kMaxVectors];   ///< [count]
  RowSet absent;
  int count;  ///< a multiple of kTogether; the padding has no rows
  /// No vector has two weights, so the terms describe the slice. Only multi_bulyan after a
  /// pre-aggregation breaks this.
  bool is_valid;
};

/// The counterpart of ColumnRows for the mixes in job.terms.
template <class T, int kNetwork>
struct SummedRows {
  using C = Compute<T>;
  using Word = WideWord<C>;
  using Block = ColumnBlock<Word, kNetwork>;
  using Terms = SliceTerms<C>;
  struct Found {};
  static constexpr int N = Block::kRows;
  static constexpr int kWords = Block::kWords;
  static constexpr int kBlocks = Block::kBusyBlocks;

  const RowTable<kMaxRows>& vectors;
  const ColumnJob& job;
  Found& found;
  int first_row = Block::first_row(job.window.rows);

  __device__ void find() const {}

  /// As ColumnRows::load(). Each row gets the bits that form() gives it, but for a zero's sign.
  __device__ void load(std::int64_t column, std::int64_t count, const Strided<Word>& places,
                       Word (&words)[kWords][N]) const {
    const Terms& slice = static_cast<const Terms*>(job.terms)[first_row / Terms::kRows];
    if (slice.is_valid) add_terms(slice, column, count, words);
    if (slice.is_valid && job.outcome->divisor == 0) return;
#pragma unroll
    for (int v = 0; v < kWords; ++v) {
#pragma unroll
      for (int i = 0; i < N; ++i) places[i] = slice.is_valid ? words[v][i] : Word{};
#pragma unroll 1  // divisions expand to many instructions
      for (int i = 0; i < N && first_row + i < job.window.rows; ++i) {
        const Mix& mix = job.mixes[first_row + i];
        C y[1] = {places[i].value};
        if (!slice.is_valid) {
          form<T, 1>(vectors, mix, column + v, count - v, true, y);
        } else if (mix.divisor > 1) {
          y[0] /= static_cast<C>(mix.divisor);
        }
        places[i] = {y[0]};
      }
#pragma unroll
      for (int i = 0; i < N; ++i) words[v][i] = places[i];
    }
  }

 private:
  __device__ void add_terms(const Terms& slice, std::int64_t column, std::int64_t count,
                            Word (&words)[kWords][N]) const {
    const RowSet absent = slice.absent;
#pragma unroll
    for (int i = 0; i < N; ++i) {
#pragma unroll
      for (int v = 0; v < kWords; ++v) {
        words[v][i] = contains(absent, i) ? Word::infinity() : Word{-C(0)};
      }
    }
#pragma unroll 1
    for (int first = 0; first < slice.count; first += Terms::kTogether) {
      T x[Terms::kTogether][kWords];
#pragma unroll
      for (int k = 0; k < Terms::kTogether; ++k) {
        const T* const from = static_cast<const T*>(slice.terms[first + k].x) + column;
#pragma unroll
        for (int v = 0; v < kWords; ++v) x[k][v] = v < count ? load_whole<T>(from + v) : T{};
      }
#pragma unroll
      for (int k = 0; k < Terms::kTogether; ++k) {
        const typename Terms::Term term = slice.terms[first + k];
        const C weight = slice.weights[first + k];
#pragma unroll
        for (int i = 0; i < N; ++i) {
          if ((term.rows[i / 32] & 1u << i % 32) == 0) continue;
#pragma unroll
          for (int v = 0; v < kWords; ++v) {
            words[v][i].value = fused(weight, to_compute(x[k][v]), words[v][i].value);
          }
        }
      }
    }
  }
};

}  // namespace byzccl::kernels
