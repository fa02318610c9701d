// SPDX-License-Identifier: MIT
// The small kernels between the distance passes and the selection: float64, in the order of
// docs/rules.md, section 1.

#include <algorithm>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/scaling.hpp>

#include "kernels/device/block_team.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/ordered_sums.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

// -------------------------------------------------------------------------------------------------
// kernels

constexpr unsigned kThreads = 128;

// A block of add_tiles processes kSums sums of a shard (one cache line) for kTiles tiles at a time.
constexpr int kSums = 16;
constexpr int kTiles = 32;

struct TileSums {
  double of[kTiles][kSums];
};

/// Writes sums [shards, count]. Each thread adds the parts of one sum of one tile, so the loads of
/// all tiles are in flight together. Then one thread per sum adds the tiles.
__global__ void __launch_bounds__(kTiles* kSums)
    add_tiles_kernel(const double* partials, rules::Grid grid, int per_tile, std::int64_t count,
                     unsigned blocks_per_shard, double* sums) {
  auto& shared = shared_memory<TileSums>();
  const int shard = static_cast<int>(blockIdx.x / blocks_per_shard);
  const int column = static_cast<int>(threadIdx.x) % kSums;
  const int line = static_cast<int>(threadIdx.x) / kSums;
  const int lines = static_cast<int>(blockDim.x) / kSums;
  const std::int64_t k = std::int64_t{blockIdx.x % blocks_per_shard} * kSums + column;
  const std::int64_t end = grid.first_tile(shard + 1);
  double total = 0;
  for (std::int64_t first = grid.first_tile(shard); first < end; first += lines) {
    const int here = end - first < lines ? static_cast<int>(end - first) : lines;
    if (line < here && k < count) {
      const double* const part = partials + (first + line) * per_tile * count + k;
      double sum = part[0];
#pragma unroll 4
      for (int index = 1; index < per_tile; ++index) sum += part[index * count];
      shared.of[line][column] = sum;
    }
    __syncthreads();
    if (line == 0 && k < count) {
#pragma unroll 8
      for (int tile = 0; tile < here; ++tile) total += shared.of[tile][column];
    }
    __syncthreads();
  }
  if (line == 0 && k < count) sums[shard * count + k] = total;
}

__global__ void __launch_bounds__(kThreads)
    add_shards_kernel(const double* shards, int shard_count, std::int64_t count, double* total) {
  const std::int64_t k = std::int64_t{blockIdx.x} * kThreads + threadIdx.x;
  if (k >= count) return;
  total[k] += add_in_order(shards + k, shard_count, count);
}

__global__ void __launch_bounds__(kThreads)
    scale_kernel(Plan plan, double* norms, rules::Decision decision) {
  const BlockTeam team;
  team.for_each(plan.n, [=](int i) { norms[i] = rules::finite_sum_or_infinity(norms[i]); });
  rules::scale_rows(team, plan, norms, decision);
}

/// Each thread computes one entry of D [lines, n].
__global__ void __launch_bounds__(kThreads)
    spread_kernel(const double* pairs, int shards, int lines, int n, double* distances) {
  const int item = static_cast<int>(blockIdx.x * kThreads + threadIdx.x);
  if (item >= lines * n) return;
  distances[item] = distance_at(pairs, shards, lines, n, item);
}

std::int64_t blocks_for(std::int64_t items) { return (items + kThreads - 1) / kThreads; }

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

void add_tiles(const double* partials, const rules::Grid& grid, int per_tile, std::int64_t count,
               double* sums, cudaStream_t stream) {
  const std::int64_t tiles = (grid.tiles + grid.n - 1) / grid.n;  // tiles in the longest shard
  const auto lines =
      static_cast<unsigned>(std::clamp<std::int64_t>((tiles + 1) / 2 * 2, 2, kTiles));
  const std::int64_t blocks = (count + kSums - 1) / kSums;
  launch("add_tiles", add_tiles_kernel,
         {.blocks = blocks * grid.n, .threads = lines * kSums, .shared = sizeof(TileSums)}, stream,
         partials, grid, per_tile, count, static_cast<unsigned>(blocks), sums);
}

void add_shards(const double* shards, int shard_count, std::int64_t count, double* total,
                cudaStream_t stream) {
  if (count == 0) return;
  launch("add_shards", add_shards_kernel, {.blocks = blocks_for(count), .threads = kThreads},
         stream, shards, shard_count, count, total);
}

void scale(const Plan& plan, double* norms, const rules::Decision& decision, cudaStream_t stream) {
  launch("scale", scale_kernel, {.threads = kThreads}, stream, plan, norms, decision);
}

void spread(const double* pairs, int shards, int lines, int n, double* distances,
            cudaStream_t stream) {
  launch("spread", spread_kernel,
         {.blocks = blocks_for(std::int64_t{lines} * n), .threads = kThreads}, stream, pairs,
         shards, lines, n, distances);
}

}  // namespace byzccl::kernels
