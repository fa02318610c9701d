// SPDX-License-Identifier: MIT
// Replicas compared bit for bit, and the majority's values for those that differ.

#pragma once

#include <ATen/core/Tensor.h>

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_drift.hpp"
#include "torch_ext/csrc/elastic/reduction_sequence.hpp"

namespace byzccl::torch {

/// One tensor of a replica; or numbers that its optimizer keeps, as a tensor.
struct ReplicaPart {
  std::string name;
  at::Tensor tensor;
  /// The replica gets the values of its argument: `tensor` itself, or a contiguous copy of it.
  std::function<void(const at::Tensor&)> take;
  bool is_buffer = false;
};

/// The result of a comparison; the same on all ranks.
struct Differences {
  std::vector<Drift> drifts;  ///< what ranks say of themselves: only for the report
  std::vector<int> places;    ///< of the parts that some rank must outvote()
  at::Tensor right;           ///< [places] int64: the digests that most ranks have of them
};

/// Elements that a rank has to keep at a time while it heals.
inline constexpr std::int64_t kHealedPiece = std::int64_t{1} << 22;

/// Compares the parts of all ranks. Buffers on which no majority agrees are each rank's own.
/// @throws MismatchError  ranks have parts of other names, shapes or dtypes
/// @throws DriftError     no majority agrees; or replicas differ, and `heal` is false
Differences compare_replicas(ReductionSequence& exchanges, const std::vector<ReplicaPart>& parts,
                             bool heal);

/// `part` gets the bits that most ranks have. The ranks vote on the bits themselves before any is
/// written: a liar could make others that have the right digest.
/// @throws DriftError if no majority agrees
void outvote(ReductionSequence& exchanges, const ReplicaPart& part,
             std::int64_t piece = kHealedPiece);

/// Looks again at the parts that were outvoted, and warns that they differed.
/// @throws DriftError if a rank did not keep the values
void confirm_healed(ReductionSequence& exchanges, const std::vector<ReplicaPart>& parts,
                    const Differences& found);

/// How far most ranks have come.
struct CommonStep {
  std::int64_t step = 0;
  std::vector<bool> has_state;  ///< by parameter: whether their optimizers have a state for it
};

/// @throws DriftError if no majority is at the same step
CommonStep agree_on_step(ReductionSequence& exchanges, std::int64_t step,
                         const std::vector<bool>& has_state);

}  // namespace byzccl::torch
