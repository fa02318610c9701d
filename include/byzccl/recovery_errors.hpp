// SPDX-License-Identifier: MIT
// The errors of jobs that continue after a rank is lost, and of replica checks.

#pragma once

#include <cstdint>
#include <string>
#include <utility>
#include <vector>

#include "byzccl/error.hpp"

namespace byzccl {

/// Too few ranks remain: either for the rule, or to be sure that no other group continues training.
/// Every remaining rank throws it, and `suspects()` lists all lost ranks. If only the rule needs
/// more ranks, the job can continue with a rule that needs fewer.
class QuorumLostError : public TransportError {
 public:
  using TransportError::TransportError;
};

/// A rank whose replica differed from the majority's.
struct Drift {
  int rank = 0;
  std::string first;         ///< the first parameter, buffer or optimizer state that differed
  std::int64_t tensors = 0;  ///< the number of tensors that differed
};

/// The replicas of a model differ and were not healed. Every rank throws it.
class DriftError : public Error {
 public:
  /// Groups of ranks that hold identical values, the largest group first.
  using Camps = std::vector<std::vector<int>>;

  explicit DriftError(const std::string& message, std::vector<Drift> drifts = {}, Camps camps = {})
      : Error(message), drifts_(std::move(drifts)), camps_(std::move(camps)) {}
  /// The replicas that differ from the majority's; empty if no majority agrees.
  const std::vector<Drift>& drifts() const noexcept { return drifts_; }
  /// The disagreeing groups, if no majority agrees on a tensor.
  const Camps& camps() const noexcept { return camps_; }

 private:
  std::vector<Drift> drifts_;
  Camps camps_;
};

}  // namespace byzccl
