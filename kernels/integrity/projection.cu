// SPDX-License-Identifier: MIT
// Random projections of vectors; the CPU version is csrc/integrity/projector.cpp. The sums are
// float64, in an order that the lengths of the vectors determine.

#include <algorithm>

#include "kernels/device/elements.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/view_table.hpp"
#include "kernels/device/warp_sums.cuh"
#include "kernels/integrity/launch_integrity.hpp"

namespace byzccl::kernels {
namespace {

using rules::ProjectedView;

// -------------------------------------------------------------------------------------------------
// kernels

constexpr int kThreads = kStripThreads;
constexpr std::int64_t kBlocks = 1024;        ///< maximum per launch
constexpr std::int64_t kBlockColumns = 4096;  ///< minimum columns per block
constexpr int kSums = 2;

using Projected = ViewTable<ProjectedView, 64>;

/// Writes partials [vectors, blocks, kSums].
template <class T>
__global__ void __launch_bounds__(kThreads)
    projection_kernel(const __grid_constant__ Projected table, unsigned blocks, double* partials) {
  constexpr int V = kWidest<T>;
  const ProjectedView vector = table.at[blockIdx.x / blocks];
  const auto* const x = static_cast<const T*>(vector.x);
  double sums[kSums] = {};
  for (std::int64_t column = (std::int64_t{blockIdx.x % blocks} * kThreads + threadIdx.x) * V;
       column < vector.columns; column += std::int64_t{blocks} * kThreads * V) {
    const Pack<T, V> pack = load<T, V>(x + column, vector.columns - column);
    const std::uint32_t key = rules::projection_key(vector.seed, column / rules::kProjectedBlock);
    const auto place = static_cast<std::uint32_t>(column % rules::kProjectedBlock);
#pragma unroll
    for (int v = 0; v < V; ++v) {
      const auto value = static_cast<double>(to_compute(pack.value[v]));
      const double r = rules::projection_element(key, place + static_cast<std::uint32_t>(v));
      sums[0] = fused(r, value, sums[0]);
      sums[1] = fused(value, value, sums[1]);
    }
  }
  sums[0] *= 0x1p-31;
  sum_over_block<double, kSums>(sums, partials + std::int64_t{blockIdx.x} * kSums);
}

/// Computes sums [vectors, kSums] from partials [vectors, blocks, kSums], adding blocks in
/// ascending order.
__global__ void __launch_bounds__(kSums)
    add_blocks_kernel(const double* partials, unsigned blocks, double* sums) {
  const double* next = partials + std::int64_t{blockIdx.x} * blocks * kSums;
  double sum = 0;
  for (unsigned k = 0; k < blocks; ++k, next += kSums) sum += next[threadIdx.x];
  sums[blockIdx.x * kSums + threadIdx.x] = sum;
}

/// Each vector of a launch gets as many blocks as the longest one needs.
std::int64_t blocks_for(const Projected& table) {
  std::int64_t longest = 0;
  for (std::size_t i = 0; i < table.count; ++i) longest = std::max(longest, table.at[i].columns);
  return std::clamp<std::int64_t>((longest + kBlockColumns - 1) / kBlockColumns, 1,
                                  kBlocks / static_cast<std::int64_t>(table.count));
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

std::size_t projection_scratch_bytes(std::span<const ProjectedView> vectors) {
  std::size_t most = 0;
  while (!vectors.empty()) {
    const Projected table = Projected::take(vectors);
    const auto blocks = static_cast<std::size_t>(blocks_for(table));
    most = std::max(most, blocks * table.count * kSums * sizeof(double));
  }
  return most;
}

void projections(std::span<const ProjectedView> vectors, DType dtype, double* sums, void* scratch,
                 cudaStream_t stream) {
  auto* const partials = static_cast<double*>(scratch);
  while (!vectors.empty()) {
    const Projected table = Projected::take(vectors);
    const std::int64_t blocks = blocks_for(table);
    const auto count = static_cast<std::int64_t>(table.count);
    with_dtype(dtype, [&]<class T>(Type<T>) {
      launch("projection", projection_kernel<T>,
             {.blocks = blocks * count,
              .threads = kThreads,
              .shared = sizeof(StripShared<double, kSums>)},
             stream, table, static_cast<unsigned>(blocks), partials);
    });
    launch("add_blocks", add_blocks_kernel, {.blocks = count, .threads = kSums}, stream, partials,
           static_cast<unsigned>(blocks), sums);
    sums += count * kSums;
  }
}

}  // namespace byzccl::kernels
