// SPDX-License-Identifier: MIT
// Inspects the model where no later check could keep it out of a checkpoint: in check_model(), and
// when the job closes. It serves Python and C++ loops.
//
// Neither call can wait for a later step to bring the results of a periodic check. So each rank
// ends the checks of the finished steps and posts them, the ranks meet, and one merges while the
// others wait. They repeat that until no rank has unread results. A check that has begun for the
// next step goes on. Only if no result is missing does the log say that these steps were judged.

#pragma once

#include <byzccl/error.hpp>
#include <chrono>
#include <cstdint>
#include <expected>
#include <functional>
#include <optional>
#include <string>

#include "csrc/health/inspections/damage.hpp"
#include "csrc/health/inspections/meetings.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"

namespace byzccl::torch::replicas {

/// One call between `step` and the one before it. The members are what only the language knows. An
/// exception of a function reaches the caller, who also applies OnFault afterwards.
struct ModelCheck {
  using Work = std::function<void()>;

  /// The periodic checks.
  struct Results {
    Verifier& verifier;
    /// These are like Verifier::post_collected() and Verifier::outstanding().
    std::function<Outstanding()> post;
    std::function<Outstanding()> outstanding;
    /// Collects and takes what all ranks have posted. It must contain its errors.
    Work take_posted;
    bool knows_ranks = true;  ///< If not, the results of the others cannot be awaited.
  };

  health::Monitor& monitor;
  health::Meetings& meetings;
  health::Meetings::Member member;
  std::int64_t step = 0;
  std::string occasion;  ///< as in Meetings::topic()
  std::optional<Results> results;
  std::function<health::Inspections()> inspections;
  /// Runs work whose operators must not be verified.
  std::function<void(const Work& work)> unverified;

  /// For check(). Returns whether a replica that differs from the majority is repaired.
  std::function<bool()> repairs = nullptr;
  Work repair = nullptr;
  /// Runs a comparison of replicas that needs no confirmation, and leaves the periodic ones alone.
  /// If it `is_final`, a damaged replica has no further chance of a repair.
  std::function<void(bool is_final, const Work& work)> out_of_turn = nullptr;
  /// Returns whether a repair of this rank takes full effect only with the next update. It is null
  /// on all ranks if none can.
  std::function<bool()> awaits_update = nullptr;
  /// Returns whether the inspections can read all that a checkpoint would hold.
  std::function<bool()> sees_all = [] { return true; };

  /// For close(). Returns whether the other ranks may be closing too. It must not wait for them.
  std::function<bool()> may_meet = nullptr;
  /// Returns whether the model still exists, so that an inspection has read it.
  std::function<bool()> has_model = [] { return true; };
  /// Returns the damage that this rank can tell without the others.
  std::function<std::optional<health::Damage>()> search = nullptr;

  /// Returns whether the model is sound, after any repair. It verifies no device, so it makes no
  /// step clean. Each wait for the other ranks ends after `timeout`.
  /// @param has_steps  whether the monitor has got all steps so far
  std::expected<bool, health::NoResult> check(Clock::duration timeout, bool has_steps = true) const;
  /// Waits for all ranks, and returns the greatest of their texts. @throws Error
  std::string meet(const std::string& text, Clock::duration timeout) const;
  /// Searches the model for the last time. The ranks do that together if they all call it at about
  /// this time, and it returns whether they have. It compares and repairs no replicas, because one
  /// rank may have loaded other weights to test them.
  /// @param has_loaded  whether a state was loaded since `step`, which then says nothing
  bool close(bool has_loaded = false) const;
};

/// Returns the exception for a ModelCheck::check() without a result.
inline Error failed_model_check(const health::NoResult& none) {
  return Error("check_model() has failed, because " + none.reason);
}

}  // namespace byzccl::torch::replicas
