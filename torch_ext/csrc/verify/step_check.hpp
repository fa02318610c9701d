// SPDX-License-Identifier: MIT
// The results of one verified step on one rank, which arrive from several threads and streams.

#pragma once

#include <c10/core/Event.h>

#include <array>
#include <atomic>
#include <cstdint>
#include <deque>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <random>
#include <string>
#include <thread>
#include <unordered_map>

#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/verify/collective_check.hpp"
#include "torch_ext/csrc/verify/message_log.hpp"
#include "torch_ext/csrc/verify/operator_check.hpp"
#include "torch_ext/csrc/verify/summed_storages.hpp"

namespace byzccl::torch::verify {

/// By the name of the operator and by Call::signature(): whether such a call has failed.
using CheckedCalls = std::map<std::string, std::unordered_map<std::uint64_t, bool>>;

std::int64_t total(const VerifiedOperators::Calls& calls);
void operator+=(VerifiedOperators& sum, const VerifiedOperators& more);

/// Adds an outcome of the call that `description` describes.
void record(VerifiedOperators& counts, const std::string& name, const std::string& description,
            const Outcome& outcome);

/// Comparisons that a CUDA device has yet to finish.
struct PendingCheck {
  std::string name, description;
  std::uint64_t signature = 0;
  Comparisons comparisons;
  c10::Event done{c10::kCUDA};
};

/// Why a rank can no longer verify. The class is thread-safe, and the first reason stands.
class Breakdown {
 public:
  void note(const std::string& reason);
  bool has_happened() const { return has_happened_; }
  std::string reason() const { return has_happened_ ? reason_ : ""; }

 private:
  std::once_flag once_;
  std::string reason_;
  std::atomic<bool> has_happened_ = false;
};

/// What the checks of one rank have used or lacked so far.
struct Resources {
  std::atomic<int> files = 0;  ///< with the operands of failed calls
  /// How often a lack of memory has halved VerifierOptions::max_bytes, and the checks since then.
  std::atomic<int> halvings = 0;
  std::atomic<std::int64_t> checks_with_memory = 0;
  Breakdown breakdown;
};

/// The class is thread-safe. It touches no tensor of the training under its lock, because that can
/// take Python's GIL.
class StepCheck {
 public:
  /// `errors` is the number of this rank's errors in earlier steps.
  StepCheck(VerifierOptions options, std::int64_t number, std::int64_t errors,
            std::shared_ptr<Resources> resources);

  /// Returns how to test the next call of an operator, or nullopt if it has been tested enough.
  std::optional<CheckOptions> admit(const std::string& name, bool is_training);
  /// Adds the counts of one call. If it was verified, `signature` is its Call::signature().
  void add(const VerifiedOperators& counts, const std::shared_ptr<const PendingCheck>& pending = {},
           std::uint64_t signature = 0);
  /// Takes an error for which a call is skipped. A lack of memory halves the limit on memory.
  void note_error(const std::exception& error);
  /// Takes any error of the check of `what`. Default checks break down, unless it is Untestable or
  /// a lack of memory.
  void note_failure(const std::string& what, const std::exception& error);
  /// Call it for each operator. A default check observes a limited number of backward passes.
  void note_operator(bool is_backward);
  /// Whether it observes nothing more, although its step has not ended.
  bool is_over() const;
  /// Returns the results, or nullopt if a device has not finished them and `wait` is false.
  std::optional<VerifiedOperators> results(bool wait);
  /// Returns the counts so far, without the outcomes that a device has yet to deliver.
  VerifiedOperators counts();
  /// Returns the calls whose outcomes have arrived.
  CheckedCalls checked_calls();

  /// The number of this rank's errors so far.
  std::int64_t errors() const { return errors_; }
  /// Whether the operands of the next error should be saved.
  bool saves() const;
  /// Returns the name of a new file for operands.
  std::string next_file();

  const std::int64_t step;
  std::atomic<bool> is_paused = false;
  bool is_rest = false;  ///< whether Verifier::verify_rest() has begun it
  bool only_records_messages =
      false;  ///< It then serves the next step's check, and verifies nothing.
  PinnedMemory pinned;
  CollectiveChecks collectives;
  SummedStorages summed;  ///< outside of backward passes
  /// Those of the whole step and of the step before. Each is null if it was not observed.
  std::shared_ptr<MessageLog> messages, previous_messages;

 private:
  void take_finished(bool wait);

  const VerifierOptions options_;
  const std::shared_ptr<Resources> resources_;
  std::atomic<std::int64_t> errors_;
  const std::thread::id thread_ = std::this_thread::get_id();
  std::atomic<bool> is_in_pass_ = false;
  std::atomic<int> passes_ = 0;  ///< the backward passes that have ended
  std::mutex mutex_;
  std::mt19937_64 random_;
  const std::uint64_t phase_;
  std::unordered_map<std::string, std::array<std::uint64_t, 2>> calls_;  ///< by `is_training`
  VerifiedOperators counts_;
  CheckedCalls checked_;
  std::deque<std::shared_ptr<const PendingCheck>> pending_;
};

using Steps = std::vector<std::shared_ptr<StepCheck>>;

}  // namespace byzccl::torch::verify
