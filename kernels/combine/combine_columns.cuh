// SPDX-License-Identifier: MIT
// The kernel of the coordinate-wise rules, which averages a window of each sorted column.
//
//   rows  W x [rows, columns]   each element read once
//   out   [columns]             T
//
// A thread takes V words W of one or two columns each. It sorts up to 64 rows, or 32 in float64, in
// registers, by a network whose comparators are known at compile time, and evaluates fixed-position
// windows there. Data-dependent windows are evaluated in shared memory, where each thread's words
// have their own bank. With more rows, several threads sort a slice of the column each, and merge
// their slices.

#pragma once

#include <byzccl/rules/columns.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/sorting_network.hpp>
#include <utility>

#include "kernels/combine/column_block.cuh"
#include "kernels/combine/column_rows.cuh"
#include "kernels/combine/merge_slices.cuh"
#include "kernels/device/shared_memory.cuh"

namespace byzccl::kernels {

/// Which windows a kernel is for.
enum class ColumnUse {
  kMiddle,  ///< a median: comparators that it does not need are left out
  kWindow,  ///< any window
};

template <int N, class W, std::size_t... Is>
__device__ void sort_registers(W (&v)[N], std::index_sequence<Is...>) {
  (compare_exchange(v[rules::kNetwork<N>[Is].low], v[rules::kNetwork<N>[Is].high]), ...);
}

/// Returns one bit for each column of a word in which more than f values were replaced.
template <class W>
__device__ unsigned more_than(int f, unsigned replaced) {
  unsigned columns = 0;
#pragma unroll
  for (int c = 0; c < W::kColumns; ++c) {
    columns |= static_cast<unsigned>(static_cast<int>(replaced >> 16 * c & 0xffffu) > f) << c;
  }
  return columns;
}

/// Replaces non-finite values with +inf, and returns one bit for each of the thread's columns that
/// becomes NaN. In the common case this costs only one check per word.
template <class W, int V, int N>
__device__ unsigned replace_bad(const Window& window, W (&words)[V][N]) {
  FiniteCheck<W> check[V];
  bool passes = true;
#pragma unroll
  for (int v = 0; v < V; ++v) {
#pragma unroll
    for (int i = 0; i < N; ++i) check[v].add(words[v][i]);
    passes = passes && check[v].passes();
  }
  unsigned nan = 0;
  if (!passes) {
#pragma unroll
    for (int v = 0; v < V; ++v) {
      unsigned replaced = 0;
#pragma unroll
      for (int i = 0; i < N; ++i) {
        if (i < window.rows) replaced += words[v][i].replace_bad();
      }
      nan |= more_than<W>(window.f, replaced) << v * W::kColumns;
    }
  }
  return nan;
}

/// Pads the network's unused inputs with infinities, the first `below` of them negative.
template <class W, int V, int N>
__device__ void fill_up(int rows, int below, W (&words)[V][N]) {
  if (rows == N) return;
#pragma unroll
  for (int i = 0; i < N; ++i) {
    if (i < rows) continue;
#pragma unroll
    for (int v = 0; v < V; ++v) words[v][i] = W::infinity(i - rows < below);
  }
}

/// Like rules::mean_of, but uses only compile-time indices, so that the values stay in registers.
template <class C, int N, class W>
__device__ C mean_in_registers(const rules::Places& places, const W (&sorted)[N], int column) {
  C sum = -C(0);  // -0 is the additive identity, even for -0
  const std::uint64_t kept = ~std::uint64_t{0} >> (64 - places.count) << places.first;
#pragma unroll
  for (int i = 0; i < N; ++i) {
    // A bit test is one instruction, a range two.
    if ((kept >> i & 1) != 0) sum += sorted[i][column];
  }
  return sum / static_cast<C>(places.count);
}

template <class C>
__device__ bool is_farther(C low, C high, C median) {
  return rules::lower_end_leaves(low, high, median, rules::tie_room<C>(WindowKind::kNearestMedian));
}

/// Like rules::window_mean() for kNearestMedian, which is the window of bulyan and meamed. Dropping
/// the farther end again and again drops value i exactly if it is farther than value i + keep, also
/// after rounding, so a bisection finds the first value that stays.
template <class W, class C>
__device__ void means_near_median(const Window& window, const Strided<W>& sorted,
                                  C (&value)[W::kColumns]) {
  C centre[W::kColumns];
  Strided<W> kept[W::kColumns];
#pragma unroll
  for (int c = 0; c < W::kColumns; ++c) {
    centre[c] =
        rules::window_mean(Window{WindowKind::kMedian, window.rows}, SortedColumn{sorted, c});
    kept[c] = sorted;
    value[c] = -C(0);
  }
#pragma unroll 1
  for (int choices = rules::dropped(window) + 1; choices > 1; choices -= choices / 2) {
#pragma unroll
    for (int c = 0; c < W::kColumns; ++c) {
      const Strided<W> later = kept[c].from(choices / 2);
      if (is_farther(later[-1][c], later[window.keep - 1][c], centre[c])) kept[c] = later;
    }
  }
  for (int i = 0; i < window.keep; ++i) {
#pragma unroll
    for (int c = 0; c < W::kColumns; ++c) value[c] += kept[c][i][c];
  }
#pragma unroll
  for (C& sum : value) sum /= static_cast<C>(window.keep);
}

/// The window of bulyan(f=1) among the eight GPUs of a node. With so few rows, its loops would take
/// more instructions than the sort.
inline constexpr int kNodeRows = 6;
inline constexpr int kNodeKeep = 4;

/// Sorts the first kNodeRows words, and acts as means_near_median() on them, in registers.
template <int N, class W, class C>
__device__ void means_of_node(const W (&words)[N], C (&value)[W::kColumns]) {
  W sorted[kNodeRows];
#pragma unroll
  for (int i = 0; i < kNodeRows; ++i) sorted[i] = words[i];
  sort_registers(sorted, std::make_index_sequence<rules::kNetwork<kNodeRows>.size()>());
#pragma unroll
  for (int c = 0; c < W::kColumns; ++c) {
    const SortedColumn x{sorted, c};
    const C centre = rules::window_mean(Window{WindowKind::kMedian, kNodeRows}, x);
    value[c] = rules::mean_of({0, kNodeKeep}, x);
#pragma unroll
    for (int i = 0; i < kNodeRows - kNodeKeep; ++i) {
      const C later = rules::mean_of({i + 1, kNodeKeep}, x);
      if (is_farther(x[i], x[i + kNodeKeep], centre)) value[c] = later;
    }
  }
}

/// Evaluates any window for each column of sorted words in shared memory.
template <class W, class C>
__device__ void values_in_shared(const Window& window, const Strided<W>& sorted,
                                 C (&value)[W::kColumns]) {
  if (window.kind == WindowKind::kNearestMedian) return means_near_median(window, sorted, value);
#pragma unroll
  for (int c = 0; c < W::kColumns; ++c) {
    value[c] = rules::window_mean(window, SortedColumn{sorted, c});
  }
}

/// Evaluates the window for each column of a sorted array of words.
template <ColumnUse use, int N, class W, class C>
__device__ void values_of(const Window& window, const W (&sorted)[N], W* shared,
                          C (&value)[W::kColumns]) {
  if constexpr (use == ColumnUse::kMiddle) {
#pragma unroll
    for (int c = 0; c < W::kColumns; ++c) {
      const SortedColumn column{sorted, c};
      // The padding moves the median to the middle of N values, or of N - 1 for an odd count.
      value[c] = window.rows % 2 == 0
                     ? rules::window_mean(Window{WindowKind::kMedian, N}, column)
                     : rules::window_mean(Window{WindowKind::kMedian, N - 1}, column);
    }
  } else if (window.kind == WindowKind::kTrimmed) {
#pragma unroll
    for (int c = 0; c < W::kColumns; ++c) {
      value[c] = mean_in_registers<C>(rules::trimmed(window), sorted, c);
    }
  } else {
    const Strided<W> words{shared, ColumnBlock<W, N>::kThreads};
#pragma unroll
    for (int i = 0; i < N; ++i) words[i] = sorted[i];
    values_in_shared(window, words, value);
  }
}

/// Computes the results of a thread's columns from `column` on, and returns one bit for each column
/// that becomes NaN instead. `shared` is the thread's scratch.
template <ColumnUse use, int N, class W, int V, class Rows, class C>
__device__ unsigned combine(const Rows& x, std::int64_t column, std::int64_t count, W* shared,
                            C (&value)[V][W::kColumns]) {
  using Block = ColumnBlock<W, N>;
  const Window& window = x.job.window;
  W words[V][Block::kRows];
  x.load(column, count, {shared, Block::kThreads}, words);
  unsigned nan = replace_bad(window, words);
  if constexpr (N == kAnyRows) {
    const int first = Block::first_row(window.rows);
    const int lanes = Block::lanes(window.rows);
    fill_up(window.rows - first, 0, words);
    sort_registers(words[0], std::make_index_sequence<rules::kNetwork<Block::kRows>.size()>());
    const Strided<W> sorted = merge_slices(words[0], lanes, shared - threadIdx.x);
    nan = 0;  // A slice's count says nothing about the column.
    if (first == 0) {
      nan = more_than<W>(0, W(sorted[rules::last_good_place(window)]).replace_bad());
      values_in_shared(window, sorted, value[0]);
    }
    __syncthreads();  // The next columns reuse the memory.
  } else {
    if constexpr (N == 8 && use == ColumnUse::kWindow) {
      if (window.kind == WindowKind::kNearestMedian && window.rows == kNodeRows &&
          window.keep == kNodeKeep) {
#pragma unroll
        for (int v = 0; v < V; ++v) means_of_node(words[v], value[v]);
        return nan;
      }
    }
    fill_up(window.rows, use == ColumnUse::kMiddle ? (N - window.rows) / 2 : 0, words);
#pragma unroll
    for (int v = 0; v < V; ++v) {
      sort_registers(words[v], std::make_index_sequence<rules::kNetwork<N>.size()>());
      values_of<use>(window, words[v], shared, value[v]);
    }
  }
  return nan;
}

/// Calls store(pack, column, count) for each of the job's columns, which the blocks of the grid
/// share; adds the number of NaN columns to the outcome. A column of all rows is read before it is
/// stored. `Rows` loads the rows.
template <class T, class W, int N, ColumnUse use,
          class Rows = ColumnRows<T, W, ColumnBlock<W, N>::kWords, N>, class Store>
__device__ void combine_block(const RowTable<kMaxRows>& vectors, const ColumnJob& job,
                              Store&& store) {
  using C = Compute<T>;
  using Block = ColumnBlock<W, N>;
  constexpr int V = Rows::kWords;
  constexpr int kColumns = V * W::kColumns;
  auto& shared = shared_memory<ColumnShared<W, N, typename Rows::Found>>();
  const bool failed = job.mixes != nullptr && job.outcome->failure != rules::Failure::kNone;
  const Rows x{vectors, job, shared.found};
  if (!failed) x.find();
  const int lanes = Block::lanes(job.window.rows);
  const int width = lanes * kColumns;
  const int offset = static_cast<int>(N == kAnyRows ? threadIdx.x % lanes : threadIdx.x) * kColumns;
  // Threads that share columns meet at barriers, so all of them take the same turns.
  const std::int64_t end = job.columns + (N == kAnyRows ? offset : 0);
  int nan_columns = 0;
  for (std::int64_t column = std::int64_t{blockIdx.x} * width + offset; column < end;
       column += std::int64_t{gridDim.x} * width) {
    const std::int64_t count = job.columns - column;
    C value[V][W::kColumns] = {};
    const unsigned nan =
        failed ? ~0u : combine<use, N, W, V>(x, column, count, shared.words + threadIdx.x, value);
    if (N == kAnyRows && (count <= 0 || Block::first_row(job.window.rows) > 0)) continue;
    Pack<T, kColumns> result;
#pragma unroll
    for (int k = 0; k < kColumns; ++k) {
      result.value[k] = narrow<T>((nan >> k & 1) != 0 ? std::numeric_limits<C>::quiet_NaN()
                                                      : value[k / W::kColumns][k % W::kColumns]);
    }
    if (nan != 0 && !failed) {
#pragma unroll 1
      for (int k = 0; k < kColumns && k < count; ++k) nan_columns += static_cast<int>(nan >> k & 1);
    }
    store(result, column, count);
  }
#pragma unroll  // warp shuffles avoid the shared memory and barriers of block.cuh
  for (int half = 16; half > 0; half /= 2) nan_columns += __shfl_xor_sync(~0u, nan_columns, half);
  if (threadIdx.x % 32 == 0 && nan_columns > 0) {
    static_assert(sizeof(unsigned long long) == sizeof(job.outcome->nan_columns));
    DeviceCounter(reinterpret_cast<unsigned long long&>(job.outcome->nan_columns))
        .fetch_add(static_cast<unsigned long long>(nan_columns), ::cuda::memory_order_relaxed);
  }
}

/// Writes out [job.columns]. For kAnyRows, `chosen` may replace the job's window.
template <class T, class W, int N, ColumnUse use,
          class Rows = ColumnRows<T, W, ColumnBlock<W, N>::kWords, N>>
__global__ void __launch_bounds__(ColumnBlock<W, N>::kThreads, Rows::kBlocks)
    combine_columns_kernel(const __grid_constant__ RowTable<kMaxRows> vectors,
                           const __grid_constant__ ColumnJob job, const Window* chosen, T* out) {
  const auto store = [&](const auto& result, std::int64_t column, std::int64_t count) {
    kernels::store(result, out + column, count);
  };
  if constexpr (N == kAnyRows) {
    ColumnJob own = job;
    if (chosen != nullptr) own.window = *chosen;
    combine_block<T, W, N, use, Rows>(vectors, own, store);
  } else {
    combine_block<T, W, N, use, Rows>(vectors, job, store);
  }
}

}  // namespace byzccl::kernels
