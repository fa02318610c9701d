// SPDX-License-Identifier: MIT
// Compares replicas bit for bit, and repairs those that differ with the majority's values.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_drift.hpp"
#include "torch_ext/csrc/elastic/reduction_sequence.hpp"

namespace byzccl::torch {

/// One tensor of a replica, or scalars of its optimizer stored as a tensor.
struct ReplicaPart {
  std::string name;
  at::Tensor tensor;
  /// Writes its argument, which is `tensor` itself or a contiguous copy, to the replica.
  std::function<void(const at::Tensor&)> take;
  bool is_buffer = false;
};

/// The result of a comparison; the same on all ranks.
struct Differences {
  std::vector<Drift> drifts;  ///< self-reported by the ranks, so used only in reports
  std::vector<int> places;    ///< indices of the parts that need outvote()
  at::Tensor right;           ///< [places] int64: the majority's checksums of those parts
};

/// The number of elements that a rank buffers at a time during a repair.
inline constexpr std::int64_t kHealedPiece = std::int64_t{1} << 22;

/// Compares the parts of all ranks. Buffers on which no majority agrees count as rank-local.
/// @throws MismatchError  if the ranks' parts differ in name, shape or dtype
/// @throws DriftError     if no majority agrees, or if replicas differ and `heal` is false
Differences compare_replicas(ReductionSequence& exchanges, const std::vector<ReplicaPart>& parts,
                             bool heal);

/// Overwrites `part` with the bits that most ranks hold. The ranks vote on the bits themselves
/// before writing any, because a malicious rank could forge other bits with the right checksum.
/// @throws DriftError if no majority agrees
void outvote(ReductionSequence& exchanges, const ReplicaPart& part,
             std::int64_t piece = kHealedPiece);

/// Checks the repaired parts again, and warns that they differed.
/// @throws DriftError if a rank did not keep the values
void confirm_healed(ReductionSequence& exchanges, const std::vector<ReplicaPart>& parts,
                    const Differences& found);

/// The training progress of the majority of ranks.
struct CommonStep {
  std::int64_t step = 0;
  std::vector<bool> has_state;  ///< whether the optimizer has state for each parameter
};

/// @throws DriftError if no majority is at the same step
CommonStep agree_on_step(ReductionSequence& exchanges, std::int64_t step,
                         const std::vector<bool>& has_state);

}  // namespace byzccl::torch
