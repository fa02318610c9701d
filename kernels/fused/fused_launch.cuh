// SPDX-License-Identifier: MIT
// The arguments that all fused kernels take from a call.

#pragma once

#include <array>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/fused/fused_job.cuh"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::kernels {

class FusedLaunch {
 public:
  explicit FusedLaunch(const FusedCall& asked);

  using Pointers = std::array<const void*, kFusedRanks>;  ///< [ranks], then nulls

  /// Where the kernel first reads the vectors, starting at this rank's first column: in the peers'
  /// memory, or in the local copies if the rank has all columns.
  Pointers arriving() const;
  /// The local copies of the vectors. This rank's own vector is not copied.
  Pointers kept() const;
  /// The vectors that the kernel combines. Without distances, `sharded` reads them from the peers.
  Pointers combined() const;
  /// The previous output, starting at this rank's first column; null means zeros.
  const void* previous() const;
  FusedJob job() const;
  /// Whether this is a ring with more than a slot of columns for each block. A rank of a ring
  /// combines n whole vectors, for which those few blocks are too slow. So FusedPart::kCombine,
  /// which waits for nobody, then gets a launch of its own that fills the GPU.
  bool is_long_ring() const;
  LaunchShape shape(FusedPart part, std::size_t shared_bytes) const;
  std::byte* memory() const { return static_cast<std::byte*>(call.memory); }
  /// The memory for the decision of block 0, or of a selector between the two halves of a call.
  std::byte* decided() const { return memory() + at.blocks; }

  const FusedCall& call;
  const FusedColumns columns;
  const int blocks;
  const FusedMemory at;

 private:
  std::int64_t first_byte() const;
};

void launch_fused_sum(const FusedLaunch& launch, FusedPart part, cudaStream_t stream);
/// Replaces FusedPart::kCombine for rules that sort the rows of W x.
void launch_fused_mixes(const FusedLaunch& launch, cudaStream_t stream);
void launch_fused_columns(const FusedLaunch& launch, FusedPart part, cudaStream_t stream);

}  // namespace byzccl::kernels
