// SPDX-License-Identifier: MIT
// Replicas that differ. Includes no torch.

#pragma once

#include <byzccl/error.hpp>
#include <cstdint>
#include <string>
#include <utility>
#include <vector>

namespace byzccl::torch {

/// A rank whose replica differed from what most ranks hold.
struct Drift {
  int rank = 0;
  std::string first;         ///< parameter, buffer or part of the optimizer's state that differed
  std::int64_t tensors = 0;  ///< how many differed
};

/// The replicas of a model differ and were not healed. Every rank throws it.
class DriftError : public Error {
 public:
  /// Ranks that hold the same, the largest camp first.
  using Camps = std::vector<std::vector<int>>;

  explicit DriftError(const std::string& message, std::vector<Drift> drifts = {}, Camps camps = {})
      : Error(message), drifts_(std::move(drifts)), camps_(std::move(camps)) {}
  /// The replicas that differ from what most ranks hold; empty if no majority agrees.
  const std::vector<Drift>& drifts() const noexcept { return drifts_; }
  /// If no majority agrees on a tensor.
  const Camps& camps() const noexcept { return camps_; }

 private:
  std::vector<Drift> drifts_;
  Camps camps_;
};

}  // namespace byzccl::torch
