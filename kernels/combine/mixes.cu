// SPDX-License-Identifier: MIT
// Converts the rows of W, and the rows that pre-aggregations produce, to lists of vectors. Each
// block handles one row.

#include "kernels/combine/mix_lists.cuh"

#include <byzccl/rules/bucketing.hpp>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

constexpr unsigned kThreads = kMaxVectors;  // one for each vector

__global__ void __launch_bounds__(kThreads)
    selected_kernel(int ranks, rules::Decision decision, bool has_previous, Mix* mixes) {
  const int row = static_cast<int>(blockIdx.x);
  list_row<kThreads>(ranks, decision, row, has_previous, mixes[row]);
}

struct FormedShared {
  CountShared<kThreads> count;  // must be first: list_vectors() expects offset 0
  std::uint8_t order[kMaxVectors];
  std::uint8_t bucket[kMaxVectors];  ///< the row of each vector
};

__global__ void __launch_bounds__(kThreads)
    formed_kernel(const __grid_constant__ Plan plan, const double* scales, Mix* mixes) {
  auto& shared = shared_memory<FormedShared>();
  const int ranks = plan.ranks;
  const int rows = plan.n;
  const int row = static_cast<int>(blockIdx.x);
  const int rank = static_cast<int>(threadIdx.x);
  if (plan.bucket > 0 && rank == 0) rules::assign_buckets(plan, shared.order, shared.bucket);
  __syncthreads();
  const double scale = scales == nullptr || row == rows ? 1 : scales[row];
  const bool absent = scale < 0;
  const bool used =
      rank < ranks && (plan.bucket > 0 ? shared.bucket[rank] : rank) == row && !absent;
  list_vectors<kThreads>(used ? 1 : 0, mixes[row]);
  if (rank != 0) return;
  if (row == rows) append(ranks, 1, mixes[row]);
  finish(mixes[row].count, scale, absent, mixes[row]);
}

}  // namespace

std::size_t mix_bytes(int rows) { return static_cast<std::size_t>(rows) * sizeof(Mix); }

void list_selected(const Plan& plan, const rules::Decision& decision, bool has_previous,
                   void* mixes, cudaStream_t stream) {
  launch("list_selected", selected_kernel,
         {.blocks = plan.rows, .threads = kThreads, .shared = sizeof(CountShared<kThreads>)},
         stream, plan.ranks, decision, has_previous, static_cast<Mix*>(mixes));
}

void list_formed(const Plan& plan, const double* scales, bool has_previous, void* mixes,
                 cudaStream_t stream) {
  launch("list_formed", formed_kernel,
         {.blocks = plan.n + has_previous, .threads = kThreads, .shared = sizeof(FormedShared)},
         stream, plan, scales, static_cast<Mix*>(mixes));
}

}  // namespace byzccl::kernels
