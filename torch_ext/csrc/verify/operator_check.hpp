// SPDX-License-Identifier: MIT
// Chooses and runs the tests of one call of an operator, within the limit on memory.

#pragma once

#include <cstdint>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/verify/comparison.hpp"
#include "torch_ext/csrc/verify/sample.hpp"

namespace byzccl::torch::verify {

struct Comparisons {
  std::vector<Comparison> results;
  std::vector<Comparison> operands;  ///< with their copies from before the training's call

  /// Returns the worst outcome of the results. The stream must have finished the comparisons.
  /// @throws Untestable if they differ because an operand has changed
  Outcome outcome() const;
};

struct CheckOptions {
  std::int64_t max_bytes = 0;
  std::uint64_t seed = 0;
  /// Whether all tests run. Otherwise the operator runs once more.
  bool is_thorough = false;
  bool keeps_operands = false;  ///< for save()
  /// Whether to look for a write of another stream or thread to an operand, as far as copies of the
  /// operands fit into a quarter of `max_bytes`.
  bool compares_operands = false;
  /// Whether copies are kept during the training's call only if as much memory again is free.
  bool leaves_room = false;
};

/// All methods may throw, and must run below autograd and without callbacks.
class OperatorCheck {
 public:
  /// Copies the operands that the training's call is about to overwrite.
  OperatorCheck(Call call, const CheckOptions& options);

  /// Tests the training's call, which has returned these values.
  Comparisons test(c10::ArrayRef<c10::IValue> returned, PinnedMemory& pinned);

  /// The share of the training's own results that test() has compared.
  double share() const { return share_; }
  std::string describe() const { return original_.describe(); }
  void save(const std::string& path, const std::string& evidence) const {
    tested_->save(path, own_, evidence);
  }

 private:
  void copy_read_operands();
  void require_room() const;
  void check_operands() const;
  bool has_independent_rows() const;
  bool rotates() const;
  std::optional<Axis> axis() const;
  std::int64_t needed_bytes() const;
  void choose_sample();
  Comparisons run_tests(PinnedMemory& pinned) const;
  Comparisons test_in_pieces(PinnedMemory& pinned);
  Comparisons test_substitute(PinnedMemory& pinned);

  Call original_;
  CheckOptions options_;
  std::vector<std::int64_t> read_state_;
  std::vector<std::pair<at::Tensor, at::Tensor>> read_copies_;  ///< operands with their copies
  std::int64_t copied_bytes_ = 0;
  std::optional<Call> tested_;
  Tensors own_;  ///< the results of `tested_`
  std::optional<Sample> sample_;
  bool may_rotate_ = true;
  bool is_partial_ = false;  ///< whether `tested_` has only some of the rows
  double share_ = 1;
};

}  // namespace byzccl::torch::verify
