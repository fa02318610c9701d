// SPDX-License-Identifier: MIT
// The door to the fused all-reduce: each rank enqueues one kernel, and the kernels of all ranks
// find each other through memory that peers reach. Raw pointers, sizes and a stream; no NCCL.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/decision.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>

#include "kernels/fused/fused_memory.hpp"

namespace byzccl::kernels {

/// One rank's part of an all-reduce. The plan, d, dtype, shape and most_blocks are those of all
/// ranks; all pointers are what this rank reaches the memory by.
struct FusedCall {
  Plan plan;
  FusedShape shape = FusedShape::kSharded;
  int rank = 0;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
  /// [ranks] The vectors [d]. Where has_all_columns(shape), only this rank's is read; the others
  /// may be null.
  std::span<const void* const> x;
  /// [ranks] The outputs [d]; each may be its rank's vector or previous output, and overlaps
  /// nothing else. Where has_all_columns(shape), only this rank's is written.
  std::span<void* const> out;
  /// This rank's own, finite and alike on all ranks; null: zeros. Only read if the plan needs it.
  const void* previous = nullptr;
  /// [ranks] control_bytes() bytes each, 64-byte aligned: zeros before the first call, and again on
  /// all ranks after a fault, once no rank's kernel runs any more. Between a ring and a one-shot
  /// call, which share memory there, the streams of all ranks pass the first of the two.
  std::span<void* const> control;
  /// fused_bytes() bytes of this rank's own, 64-byte aligned.
  void* memory = nullptr;
  /// On the device: where the rule sorts columns, nan_columns grows by those of all ranks. A rule
  /// by columns alone needs it; other rules also leave the count of this call in fused_decision().
  rules::Outcome* outcome = nullptr;
  int most_blocks = kFusedBlocks;  ///< of each rank: all of them run at a time
  unsigned* abort = nullptr;       ///< the host ends the call with anything but 0; may be null
  std::chrono::nanoseconds limit = std::chrono::seconds(30);  ///< of one wait for peers
};

std::size_t control_bytes();

/// @throws InvalidArgument unless fuses(call.plan, call.dtype), or if the vectors of a one-shot
/// call have more than kOneShotBytes
std::size_t fused_bytes(const FusedCall& call);

/// Enqueues the kernel. The outputs are there once the streams of all ranks have passed theirs;
/// where has_all_columns(shape), this rank's is once its own has. After a fault what the outputs
/// hold is undefined, and the vectors, outputs and control blocks are to stay until the kernels of
/// all ranks have ended.
/// @throws CudaError if the launch is refused, as where not all blocks run at a time
void fused_all_reduce(const FusedCall& call, cudaStream_t stream);

/// An exchange of several calls, over all of which one decision is made. First the distances of
/// each: total [pairs] += the sums over all columns, its shards added in ascending order first. The
/// vectors stay in call.memory, and this rank's where it is.
/// @param call  of a rule with distances; its outputs are not touched
void fused_measure(const FusedCall& call, double* total, cudaStream_t stream);

/// Then the result of each, by a decision on the device: the second half of fused_all_reduce(). All
/// but the outputs is as fused_measure() had it. Where a rank has its shard alone, outputs of two
/// calls in a row must not overlap: peers may store in one while a rank still reads the other.
void fused_combine(const FusedCall& call, const rules::Decision& decision, cudaStream_t stream);

/// The word that says why a call failed, in this rank's control memory on the device: 0, or one for
/// Fault::of().
const unsigned* fault_word(const void* control);

/// The decision on the device, in call.memory; a rule by columns alone makes none.
rules::Decision fused_decision(const FusedCall& call);

/// D [lines, n] on the device; null where the plan needs none.
const double* fused_distances(const FusedCall& call);

}  // namespace byzccl::kernels
