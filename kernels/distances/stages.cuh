// SPDX-License-Identifier: MIT
// A pipeline that copies the columns of many rows into shared memory a few stages ahead of the
// sums.

#pragma once

#include <cuda_pipeline_primitives.h>

#include "kernels/device/elements.cuh"
#include "kernels/device/rows.hpp"
#include "kernels/device/warp_sums.cuh"
#include "kernels/distances/cells.hpp"

namespace byzccl::kernels {

/// Columns of a block's rows in shared memory: the stage being summed and the stages in flight.
template <class T>
struct Stages {
  using C = Compute<T>;
  static constexpr int kCount = 3;
  static constexpr int kRows = 4 * kGroup<C>;
  static constexpr int kTurns = 8 / static_cast<int>(sizeof(T));  ///< columns per lane
  static constexpr int kColumns = kTurns * kWarp;
  using Wide = Pack<T, kWidest<T>>;
  static_assert(sizeof(Wide) == 16);
  static constexpr int kWides = kColumns / kWidest<T>;  ///< packs per row

  Wide x[kCount][kRows][kWides];

  /// The elements of a row.
  __device__ const T* elements(int stage, int row) const {
    return reinterpret_cast<const T*>(x[stage][row]);
  }
};

/// Copies the rows of a chunk into the stages. kRowThreads threads share every `step`-th row,
/// because finding a row takes more instructions than copying a pack.
template <class T>
struct StageFiller {
  using S = Stages<T>;
  static constexpr int kRowThreads = 8;  ///< Together they copy one cache line at a time.
  static_assert(kWarp % kRowThreads == 0 && S::kWides % kRowThreads == 0);

  const RowTable<kMaxRows>& rows;
  const Cells& cells;
  const Chunk& chunk;
  bool aligned;  ///< only the last row may be null, and all rows are 16-byte aligned
  int count;     ///< rows of the chunk, excluding a null row
  std::int64_t strip_begin;
  int width;  ///< columns of the strip
  int place = static_cast<int>(threadIdx.x) % kRowThreads;
  int first = static_cast<int>(threadIdx.x) / kRowThreads;
  int step = static_cast<int>(blockDim.x) / kRowThreads;

  __device__ const T* row(int staged) const {
    return static_cast<const T*>(rows.x[cells.row(chunk, staged)]) + strip_begin +
           place * kWidest<T>;
  }

  /// Fills stage `stage` with the strip's columns from `begin` on, padded with zeros past the
  /// strip's end. The copies are one batch of the pipeline, which may be empty. The data is visible
  /// after __pipeline_wait_prior() and a block barrier.
  __device__ void fill(S& stages, int stage, int begin) const {
    if (aligned && begin + S::kColumns <= width) {
#pragma unroll 1
      for (int staged = first; staged < count; staged += step) {
        const T* const x = row(staged) + begin;
#pragma unroll
        for (int k = 0; k < S::kWides; k += kRowThreads) {
          __pipeline_memcpy_async(&stages.x[stage][staged][place] + k, x + k * kWidest<T>,
                                  sizeof(typename S::Wide));
        }
      }
    } else if (sizeof(T) < 8 && begin + S::kColumns <= width) {  // float64 lacks the registers
#pragma unroll 1
      for (int staged = first; staged < count; staged += step) {
        fill_unaligned(stages.x[stage][staged], row(staged) + begin);
      }
    } else if (begin < width) {
      for (int staged = first; staged < count; staged += step) {
#pragma unroll 1
        for (int k = 0; k < S::kWides; k += kRowThreads) {
          const int column = begin + k * kWidest<T>;
          stages.x[stage][staged][place + k] =
              load<T, kWidest<T>>(row(staged) + column, width - column - place * kWidest<T>);
        }
      }
    }
    __pipeline_commit();
  }

  /// An asynchronous copy takes at least 4 aligned bytes, so the thread loads 16-bit elements
  /// itself.
  __device__ void fill_unaligned(typename S::Wide* to, const T* x) const {
    if constexpr (sizeof(T) > 2) {
      x -= place * (kWidest<T> - 1);  // Neighbouring threads take neighbouring elements.
#pragma unroll
      for (int k = 0; k < S::kColumns; k += kRowThreads) {
        __pipeline_memcpy_async(reinterpret_cast<T*>(to) + place + k, x + k, sizeof(T));
      }
    } else {
      typename S::Wide packs[S::kWides / kRowThreads];
#pragma unroll
      for (int k = 0; k < S::kWides; k += kRowThreads) {
        packs[k / kRowThreads] = load_unaligned<T, kWidest<T>>(x + k * kWidest<T>);
      }
#pragma unroll
      for (int k = 0; k < S::kWides; k += kRowThreads) to[place + k] = packs[k / kRowThreads];
    }
  }

  /// Zeroes a null row in the first `used` stages, as it represents the zero vector.
  __device__ void clear_null_row(S& stages, int used) const {
    if (count == cells.rows(chunk) || threadIdx.x >= S::kWides) return;
    for (int stage = 0; stage < used; ++stage) stages.x[stage][count][threadIdx.x] = {};
  }
};

}  // namespace byzccl::kernels
