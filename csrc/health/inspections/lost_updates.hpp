// SPDX-License-Identifier: MIT
// The inspection that notices a long run of updates whose gradients were discarded or not finite.

#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <optional>

#include "csrc/health/findings.hpp"
#include "csrc/health/inspections/inspection.hpp"
#include "csrc/health/step.hpp"

namespace byzccl::health {

/// An update is lost if it is skipped for NaN, or if none of its steps has given a gradient.
/// All ranks see that alike. What only some have seen reaches the others in a check.
class LostUpdates {
 public:
  static constexpr const char* kName = "lost updates";
  /// A GradScaler skips fewer updates in a row: after its first success, and before it.
  static constexpr std::int64_t kLongRun = 25, kLongStart = 100;
  /// After so many that were not skipped, momentum and weight decay alone have moved the model too
  /// far to call it clean. A skipped update changes nothing.
  static constexpr std::int64_t kMostLost = 50;

  /// What the loop knows besides the reports of a step.
  struct Seen {
    /// The updates in a row that this rank has lost after the reduction, as GuardCounts::run.
    std::int64_t own_run = 0;
    bool is_non_finite = false;  ///< whether results may have NaN although no reduction has failed
    /// As in Host. A healthy step does not call it.
    std::function<std::int64_t()> reductions_per_update = [] { return 0; };
    /// How far the step's number may be ahead of the checks', which count no replays of a graph.
    std::int64_t replays = 0;
  };

  /// Call it when an update ends, also if the program skips it.
  /// @param next_step  the number of the first step of the next update
  void note_end(std::int64_t next_step, bool was_skipped);
  Findings after_step(const Monitor& monitor, const Step& step, const Seen& seen);
  /// Whether the last step may have had NaN, so that the program may skip its update.
  bool was_non_finite() const { return was_non_finite_; }
  /// The model may have got other values, from a checkpoint or from another rank.
  void after_load();

  /// Both a rank's report and the merged result.
  struct Loss {
    /// The step in which the first run of too many lost updates has begun.
    std::optional<std::int64_t> first = std::nullopt;
  };
  Loss report() const { return {first_}; }
  static Loss merge(const ByRank<Loss>& reports);
  Findings judge(std::int64_t step, const Loss& merged);

 private:
  struct End {
    std::int64_t next_step = 0;
    bool was_skipped = false;
  };
  /// The steps since the last end of an update.
  struct Update {
    std::int64_t first = 0;
    std::int64_t steps = 0;
    std::int64_t empty_steps = 0;
    bool has_non_finite = false;
  };
  /// The latest updates in a row that were lost.
  struct Run {
    std::int64_t updates = 0;
    std::int64_t applied = 0;  ///< those that were not skipped
    std::int64_t first = 0;    ///< the first step of those
    std::int64_t non_finite_steps = 0;
    std::int64_t long_run = kLongStart;
    bool has_learned = false;

    void add(const Update& update, bool was_skipped);
    bool takes_warning(bool is_seen);
  };

  /// Lets no step after `first` be clean, until a checkpoint is loaded.
  Findings give_up(std::int64_t step, std::int64_t first);
  void end_update(std::int64_t step, bool was_skipped, bool is_seen, Findings& out);

  std::deque<End> ends_;
  std::optional<Update> update_;
  Run run_;
  bool was_non_finite_ = false;
  bool is_damaged_ = false;
  // The step in which this rank's first run of too many lost updates has begun.
  std::optional<std::int64_t> first_;
  // That run has begun no earlier. Its length would overstate its steps if it includes replays.
  std::int64_t before_own_run_ = 0;
  std::int64_t allowed_own_run_ = 0;  // its part in a block that allows damage
};
BYZCCL_JSON_FIELDS(LostUpdates::Loss, first)

}  // namespace byzccl::health
