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

/// The number of elements that a rank buffers at a time during a repair.
inline constexpr std::int64_t kHealedPiece = std::int64_t{1} << 22;

/// Compares the parts of all ranks, and overwrites those that differ with the bits that most ranks
/// hold. Buffers on which no majority agrees count as rank-local. Returns the replicas that
/// differed, as the ranks report them.
/// @throws MismatchError  if the ranks' parts differ in name, shape or dtype
/// @throws DriftError     if no majority agrees, if a rank did not keep the majority's values, or
///                        if replicas differ and `heal` is false
std::vector<Drift> check_replicas(ReductionSequence& exchanges,
                                  const std::vector<ReplicaPart>& parts, bool heal,
                                  std::int64_t piece = kHealedPiece);

/// Gives the optimizer a state for exactly the `wanted` parameters, and returns the replica's
/// parts.
using MatchReplica = std::function<std::vector<ReplicaPart>(const std::vector<bool>& wanted)>;

/// Gives every rank the replica that most of the voting ranks hold, and returns their step.
/// @param has_state  whether this rank's optimizer has a state for each parameter
/// @throws DriftError if no majority is at the same step; otherwise as check_replicas()
std::int64_t catch_up(ReductionSequence& exchanges, std::int64_t step,
                      const std::vector<bool>& has_state, const MatchReplica& match);

}  // namespace byzccl::torch
