// SPDX-License-Identifier: MIT
// How a block lists the vectors of a row of W.

#pragma once

#include <byzccl/rules/decision.hpp>

#include "kernels/combine/mixes.cuh"
#include "kernels/device/block.cuh"

namespace byzccl::kernels {

/// Lists the vectors of non-zero weight in ascending order. `weight` belongs to vector threadIdx.x,
/// and is 0 if there is no such vector. All kThreads threads of the block must call it, with
/// CountShared<kThreads> of shared memory.
template <int kThreads>
__device__ void list_vectors(double weight, Mix& mix) {
  const int rank = static_cast<int>(threadIdx.x);
  const int before = count_before<kThreads>(weight != 0);
  if (weight != 0) {
    mix.vector[before] = static_cast<std::uint16_t>(rank);
    mix.weight[before] = weight;
    if (before == 0) mix.copies = weight == 1;  // provisional; see finish()
  }
  if (rank + 1 == kThreads) mix.count = before + (weight != 0);
  __syncthreads();
}

/// Appends vector `index` to the list. Only one thread calls it, as with finish().
__device__ inline void append(int index, double weight, Mix& mix) {
  if (mix.count == 0) mix.copies = weight == 1;
  mix.vector[mix.count] = static_cast<std::uint16_t>(index);
  mix.weight[mix.count] = weight;
  ++mix.count;
}

/// Sets the other fields of a mix.
__device__ inline void finish(double divisor, double scale, bool absent, Mix& mix) {
  mix.absent = absent;
  mix.divisor = divisor;
  mix.scale = scale;
  mix.copies = mix.count == 1 && mix.copies && divisor <= 1 && scale == 1;
}

/// Lists the vectors of row `row` of W, using a block of kThreads >= `ranks` threads. Thread 0
/// completes the list after the other threads have returned.
template <int kThreads>
__device__ void list_row(int ranks, const rules::Decision& decision, int row, bool has_previous,
                         Mix& mix) {
  const rules::Outcome& outcome = *decision.outcome;
  const int rank = static_cast<int>(threadIdx.x);
  const bool absent = row >= outcome.rows;
  list_vectors<kThreads>(!absent && rank < ranks ? decision.weights[row * ranks + rank] : 0, mix);
  if (rank != 0) return;
  const double divisor = outcome.divisor > 0 ? mix.count : 0;
  if (!absent && has_previous && outcome.previous_weight != 0) {  // a missing one counts as zeros
    append(ranks, outcome.previous_weight, mix);
  }
  finish(divisor, 1, absent, mix);
}

}  // namespace byzccl::kernels
