// SPDX-License-Identifier: MIT
// Chooses and runs the tests of one call of an operator, within the limit on memory.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <vector>

#include "torch_ext/csrc/verify/comparison.hpp"

namespace byzccl::torch::verify {

using Comparisons = std::vector<Comparison>;

/// Returns the worst outcome. The stream must have finished the comparisons.
Outcome outcome_of(const Comparisons& comparisons);

struct CheckOptions {
  std::int64_t max_bytes = 0;
  std::uint64_t seed = 0;
  /// Whether all tests run. Otherwise the operator runs once more.
  bool is_thorough = false;
  bool keeps_operands = false;  ///< for save()
};

/// All methods may throw, and must run below autograd and without callbacks.
class OperatorCheck {
 public:
  /// Copies the operands that the training's call is about to overwrite.
  OperatorCheck(Call call, const CheckOptions& options);

  /// Tests the training's call, which has returned these values.
  Comparisons test(c10::ArrayRef<c10::IValue> returned, PinnedMemory& pinned);
  /// Tests a new call on the same operands, after test().
  Comparisons repeat(PinnedMemory& pinned);

  bool is_partial() const { return is_partial_; }
  std::string describe() const { return original_.describe(); }
  void save(const std::string& path, const std::string& evidence) const {
    tested_->save(path, own_, evidence);
  }

 private:
  void check_operands() const;
  bool rotates() const;
  std::optional<Axis> axis() const;
  std::int64_t needed_bytes() const;
  Comparisons run_tests(PinnedMemory& pinned) const;

  const Call original_;
  CheckOptions options_;
  std::vector<std::int64_t> read_state_;
  std::optional<Call> tested_;
  Tensors own_;  ///< the results of `tested_`
  bool is_partial_ = false;
};

}  // namespace byzccl::torch::verify
