// SPDX-License-Identifier: MIT
// Random numbers that the ranks draw jointly, by commit and reveal.

#pragma once

#include <array>
#include <cstdint>
#include <span>

#include "csrc/collective/subgroup.hpp"
#include "csrc/integrity/sha256.hpp"

namespace byzccl::collective {

/// Every rank gets the same numbers. As long as one rank is honest, no rank can choose them or know
/// them before step 3.
///
/// 1. Each rank draws secret numbers and broadcasts the SHA-256 of its rank and these numbers.
/// 2. The ranks compare the commitments that they received: see Comparison.
/// 3. Each rank reveals its numbers, which must match its commitment. The result is their XOR.
class Beacon {
 public:
  using Numbers = std::array<std::uint64_t, 4>;

  explicit Beacon(const Subgroup& group) : group_(group) {}

  /// Draws a new secret, and returns its commitment.
  integrity::Sha256 commit();
  /// Reveal it only when no rank can cause another draw because of it.
  const Numbers& secret() const { return secret_; }
  /// Returns the joint numbers, from the commitments and the secrets of all ranks.
  /// @throws ProtocolError  if a rank has revealed numbers that do not match its commitment
  Numbers draw(std::span<const integrity::Sha256> commitments,
               std::span<const Numbers> secrets) const;

 private:
  const Subgroup& group_;
  Numbers secret_{};
};

}  // namespace byzccl::collective
