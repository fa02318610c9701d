// SPDX-License-Identifier: MIT
// The distance passes, which reduce strips to partial sums and those to one sum per shard.
//
// On an H200 they should become compute-bound near n = 30 in float32 and n = 15 in bfloat16. At 32
// and 64 rows of float32, a shard of a 25 MB bucket has only 191 or 96 blocks, which leave an
// H100's SMs idle for about a quarter of the time. Narrower strips would repeat the final sums more
// often, and change the bits of D.

#include <utility>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/distances/pairwise_registers.cuh"
#include "kernels/distances/pairwise_tiled.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

template <class T, int N>
void launch_registers(const Vectors& rows, const Strips& strips, double* partials,
                      cudaStream_t stream) {
  launch("pairwise_registers", pairwise_registers<T, N>,
         {.blocks = strips.count(),
          .threads = kStripThreads,
          .shared = sizeof(PairsShared<Compute<T>, N>)},
         stream, row_table<N>(rows.x), rows.scales,
         are_aligned_but_zero<Pack<T, kRowColumns<T, N>>>(rows.x), strips, partials);
}

/// Writes partials [strips, pairs] with the kernel for the number of rows. Requires at least 2 rows
/// and 1 strip.
template <class T>
void launch_pairs(const Vectors& rows, const Strips& strips, double* partials,
                  cudaStream_t stream) {
  using C = Compute<T>;
  const int n = static_cast<int>(rows.x.size());
  const bool in_registers = [&]<int... Is>(std::integer_sequence<int, Is...>) {
    return ((n == Is + 2 && (launch_registers<T, Is + 2>(rows, strips, partials, stream), true)) ||
            ...);
  }(std::make_integer_sequence<int, kRegisterRows<C> - 1>());
  if (in_registers) return;
  const Cells cells = kernels::cells(n, kGroup<C>);
  launch("pairwise_tiled",
         rows.scales.factors != nullptr ? pairwise_tiled<T, true> : pairwise_tiled<T, false>,
         {.blocks = strips.count() * cells.chunks,
          .threads = static_cast<unsigned>(cells.warps * kWarp),
          .shared = sizeof(Stages<T>)},
         stream, row_table<kMaxRows>(rows.x), rows.scales,
         are_aligned_but_zero<Pack<T, kWidest<T>>>(rows.x), cells, strips, partials);
}

/// Writes partials [strips, rows].
template <class T>
void launch_norms(const Vectors& rows, const Strips& strips, double* partials,
                  cudaStream_t stream) {
  const int n = static_cast<int>(rows.x.size());
  launch("row_norms", row_norms<T>,
         {.blocks = strips.count() * n,
          .threads = kStripThreads,
          .shared = sizeof(StripShared<Compute<T>, 1>)},
         stream, row_table<kMaxRows>(rows.x), n, are_aligned<Pack<T, kRowColumns<T, 2>>>(rows.x),
         strips, partials);
}

/// The grid of `columns` columns in `shards` shards.
rules::Grid grid_of(std::int64_t columns, std::int64_t tile, int shards) {
  return {shards, columns, tile, (columns + tile - 1) / tile};
}

}  // namespace

std::size_t distance_scratch_bytes(int rows, std::int64_t columns, std::int64_t tile) {
  const std::int64_t pairs = rows > 1 ? rules::pair_count(rows) : 1;
  return static_cast<std::size_t>(strips(columns, tile, rows).count() * pairs) * sizeof(double);
}

void pairwise_distances(const Vectors& rows, std::int64_t tile, int shards, double* sums,
                        void* scratch, cudaStream_t stream) {
  const int n = static_cast<int>(rows.x.size());
  if (n < 2) return;
  const Strips cut = strips(rows.columns, tile, n);
  double* partials = static_cast<double*>(scratch);
  if (rows.columns > 0) {
    with_dtype(rows.dtype, [&]<class T>(Type<T>) { launch_pairs<T>(rows, cut, partials, stream); });
  }
  add_tiles(partials, grid_of(rows.columns, tile, shards), cut.per_tile, rules::pair_count(n), sums,
            stream);
}

/// Only in the tiled kernel do a lane's columns not depend on the size of an element.
bool has_order_of_float32(int rows) { return rows > kRegisterRows<float>; }

std::size_t norm_scratch_bytes(int rows, std::int64_t columns, std::int64_t tile) {
  return static_cast<std::size_t>(strips(columns, tile, 2).count() * rows) * sizeof(double);
}

void norms(const Vectors& rows, std::int64_t tile, int shards, double* sums, void* scratch,
           cudaStream_t stream) {
  const Strips cut = strips(rows.columns, tile, 2);
  const bool is_one_strip = cut.count() == 1 && shards == 1;  // Its sums are the result.
  double* partials = is_one_strip ? sums : static_cast<double*>(scratch);
  if (rows.columns > 0) {
    with_dtype(rows.dtype, [&]<class T>(Type<T>) { launch_norms<T>(rows, cut, partials, stream); });
  }
  if (is_one_strip) return;
  add_tiles(partials, grid_of(rows.columns, tile, shards), cut.per_tile,
            static_cast<std::int64_t>(rows.x.size()), sums, stream);
}

}  // namespace byzccl::kernels
