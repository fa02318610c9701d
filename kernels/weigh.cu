// SPDX-License-Identifier: MIT
// Weights of the vectors, applied to the selection, and one vector's share of the result.

#include <byzccl/rules/weigh.hpp>
#include <cstddef>

#include "kernels/device/block_team.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

constexpr unsigned kThreads = kMaxVectors;  // one for each vector

/// The weights are passed by value, so that they live as long as the kernel, also in a CUDA graph.
struct Weights {
  double of[kMaxVectors];
};

__global__ void __launch_bounds__(kThreads)
    weigh_kernel(int ranks, const __grid_constant__ Weights weights, rules::Decision decision) {
  rules::weigh(BlockTeam{}, ranks, weights.of, decision);
}

__global__ void __launch_bounds__(1)
    share_kernel(int ranks, rules::Decision decision, rules::ShareOf whose, rules::Share* share) {
  *share = rules::take_share(ranks, decision, whose);
}

}  // namespace

void weigh(std::span<const double> weights, const rules::Decision& decision, cudaStream_t stream) {
  Weights by_value{};
  for (std::size_t i = 0; i < weights.size(); ++i) by_value.of[i] = weights[i];
  launch("weigh", weigh_kernel, {.blocks = 1, .threads = kThreads}, stream,
         static_cast<int>(weights.size()), by_value, decision);
}

void take_share(int ranks, const rules::Decision& decision, const rules::ShareOf& whose,
                rules::Share* share, cudaStream_t stream) {
  launch("take_share", share_kernel, {}, stream, ranks, decision, whose, share);
}

}  // namespace byzccl::kernels
