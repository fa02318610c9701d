// SPDX-License-Identifier: MIT
// The state that lets guarded_mean and clipped_mean judge a bucket by the whole training step.

#pragma once

#include <memory>
#include <vector>

namespace byzccl {

/// The budget of one model's steps (docs/rules.md, section 10). With it, guarded_mean and
/// clipped_mean alter an outlier in a bucket only if its rank deviates too much for a whole
/// gradient. Other rules ignore it.
///
///     budget->begin_step();
///     for (Layer& layer : layers) communicator.all_reduce(..., rule, nullptr, {.budget = budget});
///
/// Each rank has its own object, and all ranks must use theirs alike. It serves one communicator,
/// and loses its history if it is given to another. The class is thread-safe.
class StepBudget {
 public:
  /// What Ballot::widens remembers. The lists are by vector, and omit zeros at their end.
  struct Outliers {
    std::vector<int> peaks = {};  ///< binary logarithms of sizes plus 128, or 0; at most 255
    std::vector<int> leads = {};  ///< from 0 to 6
    int steps = 0;                ///< since the peaks were last halved
    double pull = 0;              ///< from 0 to 160
    std::vector<int> tails = {};  ///< like `peaks`; only with momentum

    friend bool operator==(const Outliers&, const Outliers&) = default;
  };

  /// What a checkpoint needs. It is equal on all ranks.
  struct History {
    std::vector<double> typical_reach;  ///< of up to 5 recent steps, oldest first
    std::vector<int> exceeded;  ///< the vectors that exceeded the last step's budget, ascending
    double squared_norm = 0;    ///< that of a typical gradient in the last step; 0 if it is unknown
    Outliers outliers = {};
    /// Store it with the rest. A history that was stored without one has version 1, in which peaks
    /// were relative to the typical reach. load() converts those, and ignores the rest of
    /// `outliers`.
    int version = 2;

    friend bool operator==(const History&, const History&) = default;
  };

  /// @param has_momentum  whether the vectors are the ranks' momenta, in which one rare sample
  ///                      stays an outlier for many steps
  explicit StepBudget(bool has_momentum = false);
  ~StepBudget();
  StepBudget(const StepBudget&) = delete;
  StepBudget& operator=(const StepBudget&) = delete;

  /// Makes the next reduction that is given this budget the first of a new step.
  void begin_step();

  /// The history if the step ended now. Its reductions must have finished, also on a device.
  History history() const;
  /// Replaces the history from the next reduction on, also for replays of a CUDA graph. If a graph
  /// has captured the budget, or will capture that reduction, all earlier ones must have finished.
  /// @throws InvalidArgument if history() cannot have returned it
  void load(const History& history);
  /// Drops what load() was given about single vectors. Call it if the ranks were renumbered.
  void forget_loaded_ranks();
  /// Makes the next reduction take `typical_reach` as that of all earlier steps, which no vector
  /// has exceeded; 0 means that there were none. The outliers are kept, and no device is awaited.
  /// It is for parameters whose own gradients are no scale, such as rarely used experts.
  /// @throws InvalidArgument if it is negative or not finite
  void lend(double typical_reach);

 private:
  friend class BudgetUse;
  struct State;
  const std::unique_ptr<State> state_;
};

}  // namespace byzccl
