// SPDX-License-Identifier: MIT
// The arguments of the kernels of a fused all-reduce, and the code that they share.

#pragma once

#include <byzccl/rule.hpp>

#include "kernels/device/elements.cuh"
#include "kernels/device/rows.hpp"
#include "kernels/fused/fused_memory.hpp"
#include "kernels/fused/kept_rows.cuh"
#include "kernels/fused/peer_meeting.cuh"

namespace byzccl::kernels {

/// Blocks per multiprocessor, for the kernels that sort. A fused grid is small, so a thread may use
/// all registers. With fewer, some architectures spill.
inline constexpr int kResidentBlocks = 2;

/// How much of an all-reduce one launch does.
enum class FusedPart : std::uint8_t {
  kAll,
  kMeasure,  ///< up to the sums; without distances, until the vectors are within reach
  kCombine,  ///< from the decision on, which is in the memory of block 0
};

struct FusedJob {
  Peers peers;
  Plan plan;
  DType dtype = DType::kFloat32;
  FusedColumns columns;
  rules::Outcome* outcome = nullptr;  ///< as FusedCall has it
  FusedShape shape = FusedShape::kSharded;
  RowTable<kFusedRanks> vectors{};  ///< sharded: this rank's columns, where the peers have them
  KeptRows rows;
  int outputs = 1;  ///< where the columns of this rank go: to one place, or to all ranks
  void* out[kFusedRanks] = {};  ///< [outputs], the first of the columns in each

  /// Stores columns in all outputs; each rank begins with its own, so that none is the target of
  /// all.
  template <class T, int V>
  __device__ void deliver(const Pack<T, V>& pack, std::int64_t column, std::int64_t count) const {
    int to = outputs == 1 ? 0 : peers.rank;
    for (int k = 0; k < outputs; ++k) {
      store(pack, static_cast<T*>(out[to]) + column, count);
      to = to + 1 == outputs ? 0 : to + 1;
    }
  }
};

}  // namespace byzccl::kernels
