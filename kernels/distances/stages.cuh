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
  static constexpr int kTurns = sizeof(C) == 8 ? 1 : 2;  ///< columns per lane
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

/// Copies the rows of a chunk into the stages. A thread copies the same pack of every `step`-th
/// row.
template <class T>
struct StageFiller {
  using S = Stages<T>;
  const RowTable<kMaxRows>& rows;
  const Cells& cells;
  const Chunk& chunk;
  bool aligned;  ///< only the last row may be null, and all rows are 16-byte aligned
  int count;     ///< rows of the chunk, excluding a null row
  std::int64_t strip_begin;
  int width;  ///< columns of the strip
  int place = static_cast<int>(threadIdx.x) % S::kWides;
  int first = static_cast<int>(threadIdx.x) / S::kWides;
  int step = static_cast<int>(blockDim.x) / S::kWides;

  __device__ const T* row(int staged) const {
    return static_cast<const T*>(rows.x[cells.row(chunk, staged)]) + strip_begin +
           place * kWidest<T>;
  }

  /// Fills stage `stage` with the strip's columns from `begin` on, padded with zeros past the
  /// strip's end. The copies are one batch of the pipeline, which may be empty. The data is visible
  /// after __pipeline_wait_prior() and a block barrier.
  __device__ void fill(S& stages, int stage, int begin) const {
    if (aligned && begin + S::kColumns <= width) {
#pragma unroll 4
      for (int staged = first; staged < count; staged += step) {
        __pipeline_memcpy_async(&stages.x[stage][staged][place], row(staged) + begin,
                                sizeof(typename S::Wide));
      }
    } else if (begin < width) {
      for (int staged = first; staged < count; staged += step) {
        stages.x[stage][staged][place] =
            load<T, kWidest<T>>(row(staged) + begin, width - begin - place * kWidest<T>);
      }
    }
    __pipeline_commit();
  }

  /// Zeroes a null row in every stage, as it represents the zero vector.
  __device__ void clear_null_row(S& stages) const {
    for (int staged = first; staged < cells.rows(chunk); staged += step) {
      for (int stage = 0; stage < S::kCount && staged >= count; ++stage) {
        stages.x[stage][staged][place] = {};
      }
    }
  }
};

}  // namespace byzccl::kernels
