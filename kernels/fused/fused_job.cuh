// SPDX-License-Identifier: MIT
// The arguments of the kernels of a fused all-reduce, and the code that they share.

#pragma once

#include <byzccl/rule.hpp>

#include "kernels/device/elements.cuh"
#include "kernels/device/rows.hpp"
#include "kernels/fused/fused_memory.hpp"
#include "kernels/fused/kept_rows.cuh"
#include "kernels/fused/peer_meeting.cuh"
#include "kernels/plan_check.hpp"

namespace byzccl::kernels {

/// Blocks per SM, for the kernels with many rows. A fused grid is small, so a thread may use all
/// registers. With fewer registers, some architectures spill.
inline constexpr int kResidentBlocks = 2;

/// How much of an all-reduce one launch does.
enum class FusedPart : std::uint8_t {
  kAll,
  kMeasure,  ///< up to the distance sums; without distances, until the vectors are accessible
  kCombine,  ///< applies the decision in block 0's memory
};

struct FusedJob {
  Peers peers;
  Plan plan;
  DType dtype = DType::kFloat32;
  FusedColumns columns;
  rules::Outcome* outcome = nullptr;  ///< as in FusedCall
  FusedShape shape = FusedShape::kSharded;
  RowTable<kFusedRanks> vectors{};  ///< sharded: this rank's shard in each rank's vector
  KeptRows rows;
  int outputs = 1;              ///< outputs that this rank writes: its own, or those of all ranks
  void* out[kFusedRanks] = {};  ///< [outputs] pointers to this rank's first column
  ColumnRange needed[kFusedRanks] = {};  ///< [outputs] relative to that column
  PlanCheck check = {};                  ///< as in FusedCall
  int block_strips = 0;  ///< each block gathers so many consecutive strips, as far as there are any
  int all_strips = 0;

  __device__ int first_strip() const { return static_cast<int>(blockIdx.x) * block_strips; }
  __device__ int end_strip() const {
    const int end = first_strip() + block_strips;
    return end < all_strips ? end : all_strips;
  }

  /// Stores columns in all outputs that need any of them. Each rank starts with its own, so that
  /// the ranks do not all write to the same peer at once.
  template <class T, int V>
  __device__ void deliver(const Pack<T, V>& pack, std::int64_t column, std::int64_t count) const {
    int to = outputs == 1 ? 0 : peers.rank;
    for (int k = 0; k < outputs; ++k) {
      if (column + V > needed[to].begin && column < needed[to].end) {
        store(pack, static_cast<T*>(out[to]) + column, count);
      }
      to = to + 1 == outputs ? 0 : to + 1;
    }
  }
};

}  // namespace byzccl::kernels
