// SPDX-License-Identifier: MIT
// Sums of squared differences of many rows.
//
//   rows      n rows of T           each element read once, or once by each block of a strip
//   partials  [strips, pairs]       float64: what each strip adds to each pair
//
// A block takes a strip, or one chunk of its pairs. Its rows are copied unconverted into shared
// memory, a few stages of columns ahead of the sums. A warp keeps the sums of its cell in
// registers, each lane those of its own columns, at most 128 of them, and adds them up by a tree of
// shuffles.

#pragma once

#include "kernels/device/shared_memory.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/distances/cells.hpp"
#include "kernels/distances/row_scales.cuh"
#include "kernels/distances/stages.cuh"
#include "kernels/distances/strips.hpp"

namespace byzccl::kernels {

/// The maximum threads per block, and per SM, because they use all of its registers.
inline constexpr int kTiledThreads = 12 * kWarp;

/// Sums per lane: the pairs of a group with eight rows, which outnumber the pairs within a group.
template <class C>
inline constexpr int kCellPairs = kGroup<C> * kOctet;

/// One column of one side of a cell.
template <class T, bool kScales>
struct Side {
  const T* column;
  const volatile Compute<T>* scales;  ///< as in strip_pairs()

  __device__ Compute<T> operator[](int row) const {
    const Compute<T> x = to_compute(column[row * Stages<T>::kColumns]);
    return kScales ? x * scales[row] : x;
  }
};

/// Adds one column to the sums of the pairs within a group, indexed by pair_index.
template <class Rows, class C>
__device__ void add_triangle(const Rows& rows, C* sums) {
  constexpr int N = kGroup<C>;
  C x[N];
#pragma unroll
  for (int i = 0; i < N; ++i) x[i] = rows[i];
#pragma unroll
  for (int i = 0; i < N; ++i) {
#pragma unroll
    for (int j = i + 1; j < N; ++j) {
      const C difference = x[i] - x[j];
      C& sum = sums[rules::pair_index(i, j, N)];
      sum = fused(difference, difference, sum);
    }
  }
}

/// Adds one column to sums [group, octet].
template <class Rows, class C>
__device__ void add_rectangle(const Rows& group, const Rows& octet, C* sums) {
  C b[kOctet];
#pragma unroll
  for (int j = 0; j < kOctet; ++j) b[j] = octet[j];
#pragma unroll
  for (int i = 0; i < kGroup<C>; ++i) {
    const C a = group[i];
#pragma unroll
    for (int j = 0; j < kOctet; ++j) {
      const C difference = a - b[j];
      C& sum = sums[i * kOctet + j];
      sum = fused(difference, difference, sum);
    }
  }
}

/// The rows of a pair, relative to the two sides of its cell.
struct PairInCell {
  int first = 0;
  int second = 0;
};

/// The pair of a lane's k-th sum. If k is past the last pair within a group, `first` is `group`.
BYZCCL_HD inline PairInCell pair_in_cell(const Cell& cell, int group, int k) {
  if (!cell.is_triangle()) return {k / kOctet, k % kOctet};
  if (k >= rules::pair_count(group)) return {group, group};
  int first = 0;
  for (int half = group / 2; half > 0; half /= 2) {  // `group` is a power of two.
    if (rules::pair_index(first + half, first + half + 1, group) <= k) first += half;
  }
  return {first, first + 1 + k - rules::pair_index(first, first + 1, group)};
}

template <class T, bool kScales>
__global__ void __launch_bounds__(kTiledThreads)
    pairwise_tiled(const __grid_constant__ RowTable<kMaxRows> rows, Scales scales, bool aligned,
                   const __grid_constant__ Cells cells, Strips strips, double* partials) {
  using C = Compute<T>;
  using S = Stages<T>;
  // The stages fill all shared memory, so the factors take the place of the last.
  constexpr int kStages = S::kCount - kScales;
  auto& stages = shared_memory<S>();
  const std::int64_t strip = blockIdx.x / static_cast<unsigned>(cells.chunks);
  const Chunk chunk =
      cells.chunk(static_cast<int>(blockIdx.x % static_cast<unsigned>(cells.chunks)));
  const int lane = static_cast<int>(threadIdx.x) % kWarp;
  const Cell cell = cells.cell(chunk, static_cast<int>(threadIdx.x) / kWarp);
  const ColumnRange columns = strips.at(strip);
  const int all = cells.rows(chunk);
  const bool has_null = rows.x[cells.row(chunk, all - 1)] == nullptr;
  const StageFiller<T> filler{rows,
                              cells,
                              chunk,
                              aligned,
                              all - has_null,
                              columns.begin,
                              static_cast<int>(columns.end - columns.begin)};

  C sums[lane_groups(kCellPairs<C>) * kWarp];
#pragma unroll
  for (C& sum : sums) sum = 0;
  filler.clear_null_row(stages, kStages);
  C* const factors = reinterpret_cast<C*>(stages.x[S::kCount - 1]);
  for (int row = static_cast<int>(threadIdx.x); kScales && row < S::kRows;
       row += static_cast<int>(blockDim.x)) {
    factors[row] = scale_of<C>(scales, cells.row(chunk, row));
  }
  for (int stage = 0; stage < kStages - 1; ++stage) {
    filler.fill(stages, stage, stage * S::kColumns);
  }
  for (int column = 0; column < filler.width; column += S::kColumns) {
    const int stage = column / S::kColumns % kStages;
    __pipeline_wait_prior(kStages - 2);
    __syncthreads();  // this stage has arrived, and the next one to fill has been read
    const int next = stage == 0 ? kStages - 1 : stage - 1;
    filler.fill(stages, next, column + (kStages - 1) * S::kColumns);
    if (cell.first >= 0) {
      const auto side = [&](int row, int turn) {
        return Side<T, kScales>{stages.elements(stage, row) + lane + turn * kWarp, factors + row};
      };
      if (cell.is_triangle()) {
#pragma unroll 2
        for (int turn = 0; turn < S::kTurns; ++turn) add_triangle(side(cell.first, turn), sums);
      } else {
#pragma unroll 2
        for (int turn = 0; turn < S::kTurns; ++turn) {
          add_rectangle(side(cell.first, turn), side(cell.second, turn), sums);
        }
      }
    }
  }

  double* const out = partials + strip * rules::pair_count(cells.n);
#pragma unroll
  for (int group = 0; group < lane_groups(kCellPairs<C>); ++group) {
    C part[kWarp];
#pragma unroll
    for (int k = 0; k < kWarp; ++k) part[k] = sums[group * kWarp + k];
    const double sum = static_cast<double>(sum_over_warp<kWarp / 2>(part));
    if (cell.first < 0) continue;
    const int k = group * kWarp + lane;
    const PairInCell pair = pair_in_cell(cell, kGroup<C>, k);
    if (pair.first >= kGroup<C>) continue;
    const int i = cells.row(chunk, cell.first) + pair.first;
    const int j = cells.row(chunk, cell.second) + pair.second;
    if (j < cells.n) out[rules::pair_index(i, j, cells.n)] = sum;
  }
}

}  // namespace byzccl::kernels
