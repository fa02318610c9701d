// SPDX-License-Identifier: MIT
// Decides which differences between replicas count only if an update confirms them.
//
// A check reads the parameters in a pass. A program may perturb them on each rank for that pass,
// and restore them before the update, as IVON, SAM and weight noise do. It then changes several
// ranks or many parameters, whereas a fault strikes in one place. So these differences wait:
//
// - A parameter has no majority, or the program may have caused the difference (vote.hpp).
// - A rank differs in several parameters, and in at least half of them.
// - Any difference, once one has proved to be gone after an update.
//
// The ranks compare their replicas again as soon as all optimizers have stepped
// (Meetings::confirm()). That outcome decides the check. A repair must follow at once, while the
// parameters are not perturbed. A job whose replicas are equal in the pass does none of this.

#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/replica_outcome.hpp"

namespace byzccl::health {

/// It is the same on all ranks. The caller keeps the outcome that waits.
class Confirmation {
 public:
  /// A confirmed difference needs no new confirmation for so many steps, which may all be checks.
  static constexpr std::int64_t kProofSteps = 16;
  /// If no update follows within so many reductions, the first outcome stands.
  static constexpr std::int64_t kMostWaitingSteps = 256;

  /// Takes the outcome of a periodic check, which replaces any that waits. If it must wait too,
  /// this returns the only finding for now, with which no step is clean. It proves no more than the
  /// last check did.
  /// @param can_confirm  whether the parameters were read in a pass, and an update can be seen
  std::optional<Finding> defer(std::int64_t step, const ReplicaOutcome& outcome, bool can_confirm);
  /// Takes the outcome after an update. Returns whether that one decides the check.
  bool prefers(const ReplicaOutcome& later);
  void end_wait();
  /// Takes each outcome that has decided a check.
  void note_accepted(const ReplicaOutcome& outcome);
  /// The model may have got other values.
  void after_load();

  bool is_waiting() const { return is_waiting_; }
  /// These two describe the outcome that has waited last.
  std::int64_t step() const { return step_; }
  const std::string& nonce() const { return nonce_; }
  /// Whether differences have ever been gone after an update.
  bool is_perturbed() const { return is_perturbed_; }
  /// Returns whether to stop waiting before `step`. The steps count from the first call in a wait.
  bool is_overdue(std::int64_t step);
  /// Lets them count from `step`.
  void wait_from(std::int64_t step) { since_ = step; }

 private:
  bool needs_proof(std::int64_t step, const ReplicaOutcome& outcome) const;

  bool is_waiting_ = false;
  std::int64_t step_ = 0;
  std::string nonce_;
  bool has_tie_ = false;
  std::optional<std::int64_t> since_;
  bool is_perturbed_ = false;
  std::optional<std::int64_t> proved_at_;  // the last check that an update has decided
  Unequal last_unequal_;
  bool was_damaged_ = false;  // in the same outcome
};

}  // namespace byzccl::health
