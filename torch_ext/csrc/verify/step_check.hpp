// SPDX-License-Identifier: MIT
// The results of one verified step on one rank, which arrive from several threads and streams.

#pragma once

#include <c10/core/Event.h>

#include <array>
#include <atomic>
#include <cstdint>
#include <deque>
#include <memory>
#include <mutex>
#include <optional>
#include <random>
#include <string>
#include <unordered_map>

#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/verify/operator_check.hpp"

namespace byzccl::torch::verify {

/// The number of errors that confirms a device.
inline constexpr std::int64_t kConfirmingErrors = 3;

std::int64_t total(const VerifiedOperators::Calls& calls);
void operator+=(VerifiedOperators& sum, const VerifiedOperators& more);

/// Adds an outcome of the call that `description` describes.
void record(VerifiedOperators& counts, const std::string& name, const std::string& description,
            const Outcome& outcome);

/// Comparisons that a CUDA device has yet to finish.
struct PendingCheck {
  std::string name, description;
  Comparisons comparisons;
  c10::Event done{c10::kCUDA};
};

/// The class is thread-safe. It touches no tensor of the training under its lock, because that can
/// take Python's GIL.
class StepCheck {
 public:
  /// `errors` is the number of this rank's errors in earlier steps.
  StepCheck(VerifierOptions options, std::int64_t number, std::int64_t errors);

  /// Returns how to test the next call of an operator, or nullopt if it has been tested enough.
  std::optional<CheckOptions> admit(const std::string& name, bool is_training);
  void add(const VerifiedOperators& counts, const std::shared_ptr<const PendingCheck>& pending);
  void note_error(const std::exception& error) const {
    if (options_.on_error) options_.on_error(error);
  }
  /// Returns the results, or nullopt if a device has not finished them and `wait` is false.
  std::optional<VerifiedOperators> results(bool wait);

  /// The number of this rank's errors so far.
  std::int64_t errors() const { return errors_; }
  /// Whether the operands of the next error should be saved.
  bool saves() const { return !options_.save_operands.empty() && saved < kConfirmingErrors; }
  /// Returns the name of a new file for operands.
  std::string next_file();

  const std::int64_t step;
  std::atomic<bool> is_paused = false;
  std::atomic<int> saved = 0;  ///< the files of this rank so far
  PinnedMemory pinned;

 private:
  void take_finished(bool wait);

  const VerifierOptions options_;
  std::atomic<std::int64_t> errors_;
  std::mutex mutex_;
  std::mt19937_64 random_;
  const std::uint64_t phase_;
  std::unordered_map<std::string, std::array<std::uint64_t, 2>> calls_;  ///< by `is_training`
  VerifiedOperators counts_;
  std::deque<std::shared_ptr<const PendingCheck>> pending_;
};

}  // namespace byzccl::torch::verify
