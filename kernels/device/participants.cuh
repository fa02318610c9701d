// SPDX-License-Identifier: MIT
// Finds the vectors that participate, from weights that only the device knows.

#pragma once

#include <byzccl/rule.hpp>

#include "kernels/device/block_team.cuh"
#include "kernels/device/shared_memory.cuh"

namespace byzccl::kernels {

/// The vectors that participate, in ascending order.
struct Participants {
  double weight[kMaxVectors];
  int vector[kMaxVectors];
  int count;
  int place[kMaxVectors];  ///< the index of each vector among these; -1 if it is not one of them
};

/// Lists them in shared memory. The whole block must call it.
__device__ inline const Participants& list_participants(const double* weights, int n) {
  auto& list = shared_memory<Participants>();
  BlockTeam{}.for_each(n, [&](int i) {
    int before = 0;
    for (int j = 0; j < i; ++j) before += weights[j] > 0;
    const bool participates = weights[i] > 0;
    list.place[i] = participates ? before : -1;
    if (i == n - 1) list.count = before + participates;
    if (!participates) return;
    list.weight[before] = weights[i];
    list.vector[before] = i;
  });
  return list;
}

}  // namespace byzccl::kernels
