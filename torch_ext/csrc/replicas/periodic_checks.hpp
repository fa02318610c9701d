// SPDX-License-Identifier: MIT
// The order of a periodic check, for Python and for C++ loops: when the model is inspected, what a
// rank attaches to the verifier's post, and how the merged results become findings.

#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <utility>
#include <vector>

#include "csrc/health/inspections/inspection.hpp"
#include "torch_ext/csrc/byzccl_verifier.hpp"
#include "torch_ext/csrc/replicas/verifier_findings.hpp"

namespace byzccl::torch::replicas {

/// Kinds of work that a check has not seen. A key is a kind, which a detail in parentheses may
/// follow. A check with one of the first two makes no step clean.
inline constexpr const char* kUnseenBackward = "the backward pass";
inline constexpr const char* kUnseenBackwardReplays = "CUDA graph replays in the backward pass";
inline constexpr const char* kUnseenBytes = "most of the operands' bytes";

/// It is the same on all ranks. Call the methods as those of the Verifier that they use. A function
/// of the Loop may throw, and the caller should then call Verifier::give_up().
class PeriodicChecks {
 public:
  static constexpr const char* kName = "operators";

  /// What only the language knows.
  struct Loop {
    health::Monitor& monitor;
    Verifier& verifier;
    std::function<health::Inspections()> inspections;
    /// Returns whether the rule could leave out the gradient of one more faulty device.
    std::function<bool()> can_exclude;
    /// Returns what the user can do about a kind of unseen work.
    std::function<std::string(const std::string& kind)> remedy;
    /// Returns a text on what this rank has verified.
    std::function<std::string()> summary;
    /// Returns why no step has begun for long, if that explains a missed check.
    std::function<std::optional<std::string>(std::int64_t step)> why_no_step = nullptr;
    /// Runs `work` inside of Reporter::block() as if it were outside. Python takes the GIL.
    std::function<void(const std::function<void()>& work)> unblock = [](const auto& x) { x(); };
    /// Whether the first check may observe another thread than the one that trains.
    bool may_miss_first_pass = false;
    /// With other groups of ranks, the merging rank passes on the records of the messages to them,
    /// and gets a key. Each rank then gets that key, with its own records.
    std::function<std::string(std::int64_t step, const std::string& records)> share = nullptr;
    std::function<void(std::int64_t step, const std::string& key, const std::string& own)>
        add_shared = nullptr;
  };

  struct Reports {
    health::Inspections::Reports own;
    bool is_extra = false;  ///< as in Checks::take_inspection()
  };
  /// What the merge gets from one rank about a step.
  struct Attachment {
    /// The keys of what its check has not seen, and a summary of the rest.
    using Unseen = std::pair<std::vector<std::string>, std::string>;

    std::optional<health::Moment> moment = std::nullopt;
    std::optional<Unseen> unseen = std::nullopt;
    bool is_frozen = false;  ///< whether the rank has nothing to train
    /// Whether it shows no sign of training, as one that only generates samples. It then needs no
    /// backward pass, if another rank has one.
    bool infers = false;
    const Reports* reports = nullptr;
  };

  /// Inspects the model once in each period, and for a suspect. Call it while nothing is verified.
  /// @param is_verified  whether the caller knows that `step` is due
  std::optional<Reports> inspect(const Loop& loop, std::int64_t step, bool is_verified = false);
  /// Replaces this rank's attachment to the step that has begun last.
  static void attach(const Loop& loop, const Attachment& attachment);
  /// Verifies the next steps. The first also inspects the model, which may be the cause.
  void follow_suspect(const Loop& loop);
  /// Makes the next step due, whose number may be any.
  void restart(const Loop& loop);

  /// Reads the results of all ranks. Without a step, it calls Verifier::collect_posted().
  static VerifierResults collect(const Loop& loop, std::optional<std::int64_t> step,
                                 const std::vector<int>& lost);
  /// Gives them to the monitor, after `step` has ended.
  void take(const Loop& loop, std::int64_t step, const VerifierResults& results);
  std::int64_t wrong_collectives() const { return wrong_collectives_; }

  struct Merged;  ///< what all ranks learn from their attachments

 private:
  void take_coverage(const Loop& loop, std::int64_t step, const Merged& merged);
  void take_unseen(const Loop& loop, std::int64_t step, const Merged& merged);

  std::int64_t period_ = -1;  // the one in which the model was last inspected
  bool wants_inspection_ = false;
  bool has_seen_passes_ = false;  // in the last check, on all ranks
  std::set<std::string> told_kinds_;
  CollectiveCoverage collectives_;
  std::int64_t wrong_collectives_ = 0;
};

}  // namespace byzccl::torch::replicas
