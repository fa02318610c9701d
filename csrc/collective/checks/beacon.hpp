// SPDX-License-Identifier: MIT
// Random numbers that the ranks draw jointly, by commit and reveal.

#pragma once

#include <array>
#include <cstdint>
#include <functional>
#include <span>
#include <vector>

#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// Every rank gets the same numbers. As long as one rank is honest, no rank can choose them or know
/// them before reveal().
///
/// 1. Each rank draws secret numbers and broadcasts the SHA-256 of its rank and these numbers.
/// 2. The ranks compare the commitments that they received: see Comparison.
/// 3. Each rank reveals its numbers, which must match its commitment. The result is their XOR.
class Beacon {
 public:
  using Numbers = std::array<std::uint64_t, 4>;
  /// Runs an all-gather.
  using Gather = std::function<void(const Transfers& gathering)>;

  explicit Beacon(const Subgroup& group) : group_(group) {}

  void commit(const Gather& gather);
  /// [ranks] the commitments as this rank received them.
  std::span<const integrity::Sha256> commitments() const { return commitments_; }
  /// Call it only after all ranks have compared the commitments.
  /// @throws ProtocolError  if a rank reveals numbers that do not match its commitment
  Numbers reveal(const Gather& gather);

 private:
  const Subgroup& group_;
  // These buffers are members because messages may still arrive in them after a failure.
  std::vector<integrity::Sha256> commitments_;  // [ranks]
  std::vector<Numbers> secrets_;                // [ranks]
};

}  // namespace byzccl::collective
