// SPDX-License-Identifier: MIT
// Computes y = W x from the lists of vectors with non-zero weight. Only selected vectors are read,
// in rank order.

#pragma once

#include <byzccl/rules/decision.hpp>

#include "kernels/combine/mixes.cuh"
#include "kernels/device/rows.hpp"

namespace byzccl::kernels {

inline constexpr int kSumThreads = 256;

/// Columns per thread: as many elements as one access stores.
template <class Stored>
inline constexpr int kSumColumns = kWidest<Stored>;

/// Columns that a block takes at a time.
template <class Stored>
inline constexpr std::int64_t kSumWidth = std::int64_t{kSumThreads} * kSumColumns<Stored>;

/// Calls store(pack, column, count) for the columns of the first row of W, or of NaN if the
/// decision failed closed or W has no row; the blocks of the grid share them. A thread reads its
/// columns of all rows before it stores them, so the output may be one of the rows. `aligned` is as
/// in form(), for the rows' first columns.
template <class T, int kThreads, class Table, class Store>
__device__ void sum_columns(const Table& rows, std::int64_t columns, bool aligned, const Mix& mix,
                            const rules::Outcome* outcome, Store&& store) {
  using C = Compute<T>;
  constexpr int V = kSumColumns<T>;
  constexpr std::int64_t kWidth = std::int64_t{kThreads} * V;
  const bool none = outcome->failure != rules::Failure::kNone || mix.absent;
  for (std::int64_t column = blockIdx.x * kWidth + threadIdx.x * V; column < columns;
       column += gridDim.x * kWidth) {
    const std::int64_t count = columns - column;
    Pack<T, V> result;
    if (!none && mix.copies) {
      const T* row = static_cast<const T*>(rows.x[mix.vector[0]]);
      result = load<T, V>(row == nullptr ? row : row + column, count);
    } else {
      C y[V];
      if (none) {
#pragma unroll
        for (int v = 0; v < V; ++v) y[v] = std::numeric_limits<C>::quiet_NaN();
      } else {
        form<T, V>(rows, mix, column, count, aligned, y);
      }
#pragma unroll
      for (int v = 0; v < V; ++v) result.value[v] = narrow<T>(y[v]);
    }
    store(result, column, count);
  }
}

/// Writes the first row of W x to out [columns]; see sum_columns().
template <class T>
__global__ void __launch_bounds__(kSumThreads)
    weighted_sum_kernel(const __grid_constant__ RowTable<kMaxRows> rows, std::int64_t columns,
                        bool aligned, const Mix* mixes, const rules::Outcome* outcome, T* out) {
  sum_columns<T, kSumThreads>(rows, columns, aligned, mixes[0], outcome,
                              [=](const auto& sum, std::int64_t column, std::int64_t count) {
                                kernels::store(sum, out + column, count);
                              });
}

/// Like weighted_sum_kernel() for 16-bit rows, without the final rounding. `aligned` refers to the
/// columns of one access to `out`. Without a number of blocks, ptxas spills to make room for eight.
template <class T>
__global__ void __launch_bounds__(kSumThreads, 4)
    wide_sum_kernel(const __grid_constant__ RowTable<kMaxRows> rows, std::int64_t columns,
                    bool aligned, const Mix* mixes, const rules::Outcome* outcome, float* out) {
  constexpr int V = kSumColumns<float>;
  const bool none = outcome->failure != rules::Failure::kNone || mixes->absent;
  for (std::int64_t column = blockIdx.x * kSumWidth<float> + std::int64_t{threadIdx.x} * V;
       column < columns; column += gridDim.x * kSumWidth<float>) {
    Pack<float, V> result;
    if (none) {
#pragma unroll
      for (float& value : result.value) value = std::numeric_limits<float>::quiet_NaN();
    } else {
      form<T, V>(rows, *mixes, column, columns - column, aligned, result.value);
    }
    store(result, out + column, columns - column);
  }
}

/// Accesses of each thread of weigh_vector_kernel(). Reading the decision takes more instructions
/// than one of them.
inline constexpr int kWeighedPacks = 4;

/// Columns of each block of weigh_vector_kernel().
template <class T>
inline constexpr std::int64_t kWeighedWidth = kSumWidth<T> * kWeighedPacks;

/// Writes `weight` times the elements of kWeighedPacks aligned packs, which are kSumWidth apart.
template <class T>
__device__ void scale_packs(const T* x, Compute<T> weight, T* out) {
  constexpr int V = kSumColumns<T>;
  PackedWords<T, V> packs[kWeighedPacks];
#pragma unroll
  for (int k = 0; k < kWeighedPacks; ++k) {
    packs[k] = load_whole<PackedWords<T, V>>(x + k * kSumWidth<T>);
  }
#pragma unroll
  for (int k = 0; k < kWeighedPacks; ++k) {
    PackedWords<T, V>& pack = packs[k];
    if constexpr (sizeof(T) == 2) {
#pragma unroll
      for (int v = 0; v < V; v += 2) {
        pack.words.value[v / 2] = narrow_halves<T>(weight * pack[v], weight * pack[v + 1]);
      }
    } else {
#pragma unroll
      for (T& value : pack.words.value) value *= weight;
    }
    store_whole(pack, out + k * kSumWidth<T>);
  }
}

/// Like weighted_sum_kernel() for W of one vector, which needs no list. `previous` may be null.
template <class T>
__global__ void __launch_bounds__(kSumThreads)
    weigh_vector_kernel(const T* x, const T* previous, std::int64_t columns,
                        rules::Decision decision, T* out) {
  using C = Compute<T>;
  constexpr int V = kSumColumns<T>;
  const rules::Outcome& outcome = *decision.outcome;
  const bool none = outcome.failure != rules::Failure::kNone || outcome.rows == 0;
  const double weight = decision.weights[0];
  const double of_previous = previous != nullptr ? outcome.previous_weight : 0;
  const std::int64_t end = (blockIdx.x + 1) * kWeighedWidth<T>;
  const std::int64_t first = end - kWeighedWidth<T> + std::int64_t{threadIdx.x} * V;
  const bool only_scales = !none && weight != 0 && weight != 1 && of_previous == 0;
  if (only_scales && end <= columns && is_aligned<Pack<T, V>>(x) && is_aligned<Pack<T, V>>(out)) {
    return scale_packs(x + first, static_cast<C>(weight), out + first);  // a healthy bucket
  }
#pragma unroll 1
  for (std::int64_t column = first; column < end && column < columns; column += kSumWidth<T>) {
    const std::int64_t count = columns - column;
    Pack<T, V> result = load<T, V>(weight != 0 ? x + column : nullptr, count);
    if (none || weight != 1 || of_previous != 0) {
      const Pack<T, V> before = load<T, V>(of_previous != 0 ? previous + column : nullptr, count);
#pragma unroll
      for (int v = 0; v < V; ++v) {
        C y = weight != 0 || of_previous != 0 ? -C(0) : C(0);
        if (weight != 0) y = fused(static_cast<C>(weight), to_compute(result.value[v]), y);
        if (of_previous != 0)
          y = fused(static_cast<C>(of_previous), to_compute(before.value[v]), y);
        result.value[v] = narrow<T>(none ? std::numeric_limits<C>::quiet_NaN() : y);
      }
    }
    store(result, out + column, count);
  }
}

/// Writes the rows of y [row_count, stride]. blocks_per_row blocks share each row. `aligned` is as
/// in form(), starting at first_column.
template <class T>
__global__ void __launch_bounds__(kSumThreads)
    form_rows_kernel(const __grid_constant__ RowTable<kMaxRows> rows, std::int64_t first_column,
                     std::int64_t columns, bool aligned, const Mix* mixes, unsigned blocks_per_row,
                     std::int64_t stride, Compute<T>* y) {
  using C = Compute<T>;
  constexpr int V = kSumColumns<C>;
  const unsigned row = blockIdx.x / blocks_per_row;
  const Mix& mix = mixes[row];
  for (std::int64_t column = blockIdx.x % blocks_per_row * kSumWidth<C> + threadIdx.x * V;
       column < columns; column += blocks_per_row * kSumWidth<C>) {
    Pack<C, V> result;
    form<T, V>(rows, mix, first_column + column, columns - column, aligned, result.value);
    store<C, V>(result, y + row * stride + column, columns - column);
  }
}

}  // namespace byzccl::kernels
