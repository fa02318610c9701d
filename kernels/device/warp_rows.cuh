// SPDX-License-Identifier: MIT
// One value for each of up to 64 rows, in the registers of a warp, and sets of rows as bit masks.
// The whole warp must call each function that returns a result for all rows or lanes, and every
// lane gets that result.

#pragma once

#include <cuda_runtime.h>

#include <byzccl/rules/vertex_cover.hpp>
#include <cstdint>

#include "kernels/device/warp_sums.cuh"

namespace byzccl::kernels {

inline constexpr int kWarpRows = 2 * kWarp;

__device__ inline int own_lane() { return static_cast<int>(threadIdx.x % kWarp); }
__device__ inline int own_warp() { return static_cast<int>(threadIdx.x / kWarp); }

/// Bit i stands for row i.
using RowSet = std::uint64_t;

/// The rows below n, for 1 <= n <= kWarpRows.
__device__ inline RowSet first_rows(int n) { return ~RowSet{0} >> (kWarpRows - n); }
__device__ inline RowSet only_row(int row) { return RowSet{1} << row; }
__device__ inline bool contains(RowSet rows, int row) { return (rows >> row & 1) != 0; }

/// Lane l has the values of the rows l and l + kWarp.
template <class T>
struct WarpRows {
  T low;
  T high;

  /// Returns the rows for whose value `holds` is true.
  template <class F>
  __device__ RowSet where(const F& holds) const {
    const unsigned of_low = __ballot_sync(~0u, holds(low));
    return RowSet{__ballot_sync(~0u, holds(high))} << kWarp | of_low;
  }

  /// All lanes must ask for the same row.
  __device__ T at(int row) const { return __shfl_sync(~0u, row < kWarp ? low : high, row % kWarp); }
};

/// Calls value_of(row) for the rows below n. The other rows get zero.
template <class F>
__device__ auto warp_rows(int n, const F& value_of) {
  using T = decltype(value_of(0));
  const int lane = own_lane();
  return WarpRows<T>{lane < n ? value_of(lane) : T{},
                     lane + kWarp < n ? value_of(lane + kWarp) : T{}};
}

/// Returns the value that sorting the first n rows would put at `place` < n, by quickselect. No
/// value may be NaN. Each round removes at least its pivot from the candidates.
__device__ inline double nth_value(const WarpRows<double>& values, int n, int place) {
  const RowSet all = first_rows(n);
  double found = 0;  // the largest pivot with at most `place` smaller values
  for (RowSet candidates = all; candidates != 0;) {
    const double pivot = values.at(rules::lowest_bit(candidates));
    const RowSet smaller = all & values.where([=](double x) { return x < pivot; });
    const int before = __popcll(smaller);
    if (before == place) return pivot;
    if (before > place) {
      candidates &= smaller;
    } else {
      found = pivot;
      candidates &= values.where([=](double x) { return x > pivot; });
    }
  }
  return found;
}

/// Returns the (n - f)-th smallest value. For a line of D, which includes the diagonal's zero, that
/// is the row's reach, and for the reaches it is M; see rules::find_broken().
__device__ inline double reach_of(const WarpRows<double>& values, int n, int f) {
  return nth_value(values, n, n - f - 1);
}

// Reductions of 32 bits over the lanes are one instruction from compute capability 8.0 on.

__device__ inline int sum_of_lanes(int x) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  return __reduce_add_sync(~0u, x);
#else
  for (int half = kWarp / 2; half > 0; half /= 2) x += __shfl_xor_sync(~0u, x, half);
  return x;
#endif
}

__device__ inline std::uint32_t max_of_lanes(std::uint32_t x) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  return __reduce_max_sync(~0u, x);
#else
  for (int half = kWarp / 2; half > 0; half /= 2) {
    const std::uint32_t other = __shfl_xor_sync(~0u, x, half);
    x = other > x ? other : x;
  }
  return x;
#endif
}

__device__ inline std::uint64_t max_of_lanes(std::uint64_t x) {
  const std::uint64_t high = max_of_lanes(static_cast<std::uint32_t>(x >> 32));
  return high << 32 | max_of_lanes(static_cast<std::uint32_t>(x >> 32 == high ? x : 0));
}

__device__ inline std::uint64_t min_of_lanes(std::uint64_t x) { return ~max_of_lanes(~x); }

}  // namespace byzccl::kernels
