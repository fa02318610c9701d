// SPDX-License-Identifier: MIT
// Finds the vectors that participate, from weights that only the device knows, and converts between
// arrays over them and arrays over all vectors. A block has a thread for each vector.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/weigh.hpp>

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

/// Sets values[i] to values[from] on the thread i < n, or to 0 if `from` is negative. The whole
/// block must call it.
template <class T>
__device__ void move_entries(T* values, int n, int from) {
  const T value = from >= 0 ? values[from] : T{0};
  __syncthreads();
  if (static_cast<int>(threadIdx.x) < n) values[threadIdx.x] = value;
}

/// Copies the participants' entries of `all` [lines, n] to `distances`.
__device__ inline void keep_participants(const Participants& list, int n, int lines,
                                         const double* all, double* distances) {
  const int count = list.count;
  const int k = static_cast<int>(threadIdx.x);
  for (int line = 0; k < count && line < count + lines - n; ++line) {
    distances[line * count + k] = all[(line < count ? list.vector[line] : n) * n + list.vector[k]];
  }
}

/// Applies the weights, and moves the decision for each participant to its index among all n. The
/// whole block must call it. @param plan  that of the participants
__device__ inline void expand_decision(const Participants& list, const Plan& plan, int n,
                                       const rules::Decision& decision) {
  if (plan.ranks == 0) {
    if (threadIdx.x == 0) *decision.outcome = {.failure = rules::Failure::kTooManyBroken};
    return;
  }
  bool differ = false;
  for (int k = 1; k < list.count; ++k) differ |= list.weight[k] != list.weight[0];
  if (differ) rules::weigh(BlockTeam{}, list.count, list.weight, decision);
  const int from = static_cast<int>(threadIdx.x) < n ? list.place[threadIdx.x] : -1;
  move_entries(decision.weights, n, from);
  move_entries(decision.reach, n, from);
  move_entries(decision.scores, n, from);
  move_entries(decision.scales, n, from);
  move_entries(decision.broken, n, from);
  move_entries(decision.flagged, n, from);
}

}  // namespace byzccl::kernels
