// SPDX-License-Identifier: MIT
// A rank's local copies of the peers' vectors for the duration of a call.

#pragma once

#include "kernels/device/elements.cuh"
#include "kernels/distances/strips.hpp"
#include "kernels/fused/peer_control.hpp"

namespace byzccl::kernels {

struct KeptRows {
  const void* own = nullptr;  ///< this rank's vector, which is not copied
  void* kept = nullptr;       ///< [ranks, stride]; row `rank` is not written
  std::int64_t stride = 0;

  template <class T>
  __device__ T* at(int rank) const {
    return static_cast<T*>(kept) + rank * stride;
  }
};

/// Copies `columns` of all other ranks' vectors, using one block. from(rank) points to that rank's
/// first column. Each thread has kTogether loads in flight to hide the latency of peer memory.
template <class T, int kTogether, class From>
__device__ void copy_rows(const KeptRows& rows, int own, int ranks, ColumnRange columns,
                          From&& from) {
  constexpr int V = kWidest<T>;
  const std::int64_t width = columns.end - columns.begin;
  const int packs = static_cast<int>((width + V - 1) / V);
  const int all = packs * (ranks - 1);
  const int threads = static_cast<int>(blockDim.x);
  // Start at the right neighbour, so that the ranks do not all read from the same peer at once.
  const auto rank = [&](int pack) { return (own + 1 + pack / packs) % ranks; };
  const auto column = [&](int pack) { return std::int64_t{pack % packs} * V; };
  for (int first = static_cast<int>(threadIdx.x); first < all; first += kTogether * threads) {
    // Without a value, a pack that is not loaded would hold its registers in the outer loops too.
    Pack<T, V> under_way[kTogether] = {};
#pragma unroll
    for (int k = 0; k < kTogether; ++k) {
      const int pack = first + k * threads;
      if (pack >= all) continue;
      const T* const x = from(rank(pack)) + columns.begin;
      under_way[k] = load<T, V>(x + column(pack), width - column(pack));
    }
#pragma unroll
    for (int k = 0; k < kTogether; ++k) {
      const int pack = first + k * threads;
      if (pack >= all) continue;
      T* const kept = rows.at<T>(rank(pack)) + columns.begin;
      store(under_way[k], kept + column(pack), width - column(pack));
    }
  }
}

}  // namespace byzccl::kernels
