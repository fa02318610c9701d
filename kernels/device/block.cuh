// SPDX-License-Identifier: MIT
// Block-wide counts, searches, sorts and integer sums, built on CUB. The CUDA emulator has plain
// versions of the CUB classes in tests/emulators/cuda_on_cpu/include/cub. CUB does not specify its
// order of additions, so sums that must match the host bitwise cannot use it.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/order.hpp>
#include <cstddef>
#include <cstdint>
#include <cub/block/block_reduce.cuh>
#include <cub/block/block_scan.cuh>
#include <cub/warp/warp_merge_sort.cuh>
#include <cub/warp/warp_reduce.cuh>

#include "kernels/device/block_team.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/device/warp_sums.cuh"

namespace byzccl::kernels {

template <class T, int kThreads>
using ReduceShared = typename cub::BlockReduce<T, kThreads>::TempStorage;

/// Reduces the values of all threads with `op`; only thread 0 gets the result. As with all
/// functions here, the whole block must call it, and must synchronise before reusing the shared
/// memory.
template <int kThreads, class T, class Op>
__device__ T reduce_block(T value, Op op) {
  auto& shared = shared_memory<ReduceShared<T, kThreads>>();
  return cub::BlockReduce<T, kThreads>(shared).Reduce(value, op);
}

template <int kThreads>
using CountShared = typename cub::BlockScan<int, kThreads>::TempStorage;

/// The number of lower-numbered threads for which `counts` is true.
template <int kThreads>
__device__ int count_before(bool counts) {
  int before = 0;
  cub::BlockScan<int, kThreads>(shared_memory<CountShared<kThreads>>())
      .ExclusiveSum(static_cast<int>(counts), before);
  return before;
}

/// A team that also sorts and searches, in SortShared<kThreads> of shared memory.
template <int kThreads>
struct SortingTeam : BlockTeam {};

struct Candidate {
  double value;
  int row;
};

struct Lower {
  __device__ Candidate operator()(const Candidate& a, const Candidate& b) const {
    return b.value < a.value || (b.value == a.value && b.row < a.row) ? b : a;
  }
};

inline constexpr int kLaneRows = kMaxVectors / kWarp;
using SortLine = cub::WarpMergeSort<double, kLaneRows, kWarp, std::uint8_t>;

template <int kThreads>
struct SortShared {
  union {
    typename cub::WarpReduce<Candidate>::TempStorage search;
    typename SortLine::TempStorage lines[kThreads / kWarp];
  };
  int lowest;
};

/// Like rules::lowest(), but one warp searches for the whole block, unless n is so small that each
/// thread is faster on its own.
template <int kThreads>
__device__ int lowest(SortingTeam<kThreads> team, const double* values,
                      const std::uint8_t* left_out, int n) {
  constexpr int kFewRows = 16;
  if (n <= kFewRows) return rules::lowest<BlockTeam>(team, values, left_out, n);
  auto& shared = shared_memory<SortShared<kThreads>>();
  if (threadIdx.x < kWarp) {
    Candidate best{rules::kInfinity, kMaxVectors};  // loses to every row, even on a tie
    for (int i = static_cast<int>(threadIdx.x); i < n; i += kWarp) {
      if (!left_out[i]) best = Lower()(best, {values[i], i});
    }
    best = cub::WarpReduce<Candidate>(shared.search).Reduce(best, Lower());
    if (threadIdx.x == 0) shared.lowest = best.row < kMaxVectors ? best.row : -1;
  }
  __syncthreads();
  return shared.lowest;
}

/// Like rules::sort_neighbors(), but each warp sorts a line if n is so large that counting is
/// slower.
template <int kThreads>
__device__ void sort_neighbors(SortingTeam<kThreads> team, int n, const double* D,
                               std::uint8_t* neighbors) {
  constexpr int kMaxCounted = 96;
  if (n <= kMaxCounted) return rules::sort_neighbors<BlockTeam>(team, n, D, neighbors);
  const int warp = static_cast<int>(threadIdx.x) / kWarp;
  const int first = static_cast<int>(threadIdx.x) % kWarp * kLaneRows;
  auto& shared = shared_memory<SortShared<kThreads>>();
  for (int i = warp; i < n; i += kThreads / kWarp) {
    const std::size_t line = static_cast<std::size_t>(i) * n;
    double value[kLaneRows];
    std::uint8_t row[kLaneRows];
#pragma unroll
    for (int k = 0; k < kLaneRows; ++k) {
      const int j = first + k + (first + k >= i);  // the line without row i
      value[k] = j < n ? D[line + j] : rules::kInfinity;
      row[k] = static_cast<std::uint8_t>(j);
    }
    SortLine(shared.lines[warp]).StableSort(value, row, [](double a, double b) { return a < b; });
#pragma unroll
    for (int k = 0; k < kLaneRows; ++k) {
      if (first + k < n - 1) neighbors[line + first + k] = row[k];
    }
    __syncwarp();  // the next line reuses the memory
  }
  __syncthreads();
}

}  // namespace byzccl::kernels
