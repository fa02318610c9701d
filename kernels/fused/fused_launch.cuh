// SPDX-License-Identifier: MIT
// The arguments that all fused kernels take from a call.

#pragma once

#include <array>

#include "kernels/fused/fused_job.cuh"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::kernels {

class FusedLaunch {
 public:
  explicit FusedLaunch(const FusedCall& asked);

  using Pointers = std::array<const void*, kFusedRanks>;  ///< [ranks], then nulls

  /// The vectors from this rank's first column on, where its kernel reads them first: at the peers,
  /// or where it keeps them if it has all columns.
  Pointers arriving() const;
  /// Where its kernel keeps them; this rank's stays where it is.
  Pointers kept() const;
  /// Where its kernel combines them from: without distances it keeps only what was sent to it.
  Pointers combined() const;
  /// The previous output from there on; null: zeros.
  const void* previous() const;
  FusedJob job() const;
  std::byte* memory() const { return static_cast<std::byte*>(call.memory); }
  /// The memory in which block 0 decides, or a selector between the two halves of a call.
  std::byte* decided() const { return memory() + at.blocks; }

  const FusedCall& call;
  const FusedColumns columns;
  const int blocks;
  const FusedMemory at;

 private:
  std::int64_t first_byte() const;
};

void launch_fused_sum(const FusedLaunch& launch, FusedPart part, cudaStream_t stream);
/// In place of FusedPart::kCombine, where the rule sorts rows of W.
void launch_fused_mixes(const FusedLaunch& launch, cudaStream_t stream);
void launch_fused_columns(const FusedLaunch& launch, cudaStream_t stream);

}  // namespace byzccl::kernels
