// SPDX-License-Identifier: MIT
// The entry points of the fused all-reduce. Each rank enqueues one kernel, and the kernels of all
// ranks synchronise through peer-accessible memory. The functions take raw pointers, sizes and a
// stream, and do not use NCCL. All kernels must be loaded beforehand (cuda::load_kernels()),
// because loading one may wait for a running kernel that is waiting for its peers.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/budget.hpp>
#include <byzccl/rules/decision.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <span>

#include "kernels/fused/fused_memory.hpp"
#include "kernels/plan_check.hpp"

namespace byzccl::kernels {

/// One rank's part of an all-reduce. The plan, d, dtype, shape and most_blocks must be the same on
/// all ranks. All pointers are addresses in this rank's address space.
struct FusedCall {
  Plan plan;
  FusedShape shape = FusedShape::kSharded;
  int rank = 0;
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;
  /// [ranks] The vectors [d]. If has_all_columns(shape), only this rank's is read; the others may
  /// be null.
  std::span<const void* const> x;
  /// [ranks] The outputs [d]; each may be its rank's vector or previous output, and overlaps
  /// nothing else. If has_all_columns(shape), only this rank's is written.
  std::span<void* const> out;
  /// This rank's previous output, finite and identical on all ranks; null means zeros. It is read
  /// only if the plan needs it.
  const void* previous = nullptr;
  /// [ranks] The control blocks, of control_bytes() bytes each and 64-byte aligned. They must be
  /// zero before the first call, and must be zeroed again on all ranks after a fault, once all
  /// kernels have ended. Ring and one-shot calls share memory in them, so the streams of all ranks
  /// must finish a call of one shape before a call of the other starts.
  std::span<void* const> control;
  /// This rank's scratch of fused_bytes() bytes, 64-byte aligned.
  void* memory = nullptr;
  /// An outcome in device memory. If the rule sorts columns, the NaN columns of all ranks are added
  /// to its nan_columns. A coordinate-wise rule without pre-aggregation requires it; other rules
  /// also store this call's count in fused_decision().
  rules::Outcome* outcome = nullptr;
  int most_blocks = kFusedBlocks;  ///< per rank; all must be resident at once
  unsigned* abort = nullptr;       ///< the host sets it to non-zero to abort; may be null
  std::chrono::nanoseconds limit = std::chrono::seconds(30);  ///< timeout of each wait for peers
  /// For a reduce-scatter: if it is not 0, output k needs only the columns c for which
  /// (first + c) / part is k, and its other columns are undefined.
  std::int64_t part = 0;
  std::int64_t first = 0;
  /// If it has memory, the first barrier does the work of fused_plan_check(). A ring has no such
  /// barrier, and neither has fused_combine().
  PlanCheck check = {};
  /// The step's budget of a separable plan, in host memory, or null. Its `norms` are not read.
  const rules::BudgetCall* budget = nullptr;
};

std::size_t control_bytes();

/// @throws InvalidArgument unless fuses(call.plan, call.dtype), or if the vectors of a one-shot
/// call have more than kOneShotBytes
std::size_t fused_bytes(const FusedCall& call);

/// Enqueues the kernel. The outputs are ready once the kernels of all ranks have finished; if
/// has_all_columns(shape), this rank's output is ready once its own kernel has. After a fault the
/// outputs are undefined, and the vectors, outputs and control blocks must stay valid until the
/// kernels of all ranks have ended.
/// @throws CudaError if the launch fails, for example because not all blocks can be resident
void fused_all_reduce(const FusedCall& call, cudaStream_t stream);

/// The first phase of an exchange that makes one decision over several calls. It adds this call's
/// distances to total [pairs], after summing its shards in ascending order. The peers' vectors stay
/// in call.memory, and this rank's stays in place.
/// @param call  must have a rule with distances; its outputs are not touched
void fused_measure(const FusedCall& call, double* total, cudaStream_t stream);

/// The second phase, which applies a decision in device memory to one call, like the second half of
/// fused_all_reduce(). Apart from the outputs, `call` must be as passed to fused_measure(). In
/// `sharded`, the outputs of consecutive calls must not overlap: peers may write one while a rank
/// still reads the other.
void fused_combine(const FusedCall& call, const rules::Decision& decision, cudaStream_t stream);

/// Does the work of begin_plan_check(), the sum and compare_plans() in one kernel. The other
/// arguments are as in FusedCall.
void fused_plan_check(const PlanCheck& check, std::span<void* const> control, unsigned* abort,
                      std::chrono::nanoseconds limit, cudaStream_t stream);

/// The address of the fault status in this rank's control block, in device memory. The status is 0
/// or a value that Fault::of() decodes.
const unsigned* fault_word(const void* control);

/// The decision on the device, in call.memory; a coordinate-wise rule without pre-aggregation makes
/// none.
rules::Decision fused_decision(const FusedCall& call);

/// D [lines, n] on the device; null if the plan needs none.
const double* fused_distances(const FusedCall& call);

}  // namespace byzccl::kernels
