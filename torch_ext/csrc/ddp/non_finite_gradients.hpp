// SPDX-License-Identifier: MIT
// Finds the parameters whose gradients stay non-finite, and keeps them out of the reductions, which
// would otherwise fail closed for all other parameters too (docs/guide/bad_gradients.md). It also
// scales down finite gradients whose distances overflow, and shows a loss scaler the overflows that
// the rule has excluded.

#pragma once

#include <ATen/core/Tensor.h>

#include <atomic>
#include <cstdint>
#include <map>
#include <mutex>
#include <set>
#include <vector>

#include "csrc/health/step.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"

namespace byzccl::torch {

/// It does nothing until a gradient was not finite. Its mode depends only on reports that all
/// ranks have read, so they make the same calls. One thread at a time may run the steps.
class NonFiniteGradients {
 public:
  enum class Mode : std::uint8_t {
    kOff,
    kLook,     ///< Each rank notes which of its own gradients are not finite.
    kIsolate,  ///< The ranks vote on that before the reduction.
  };
  using Tensors = std::vector<at::Tensor>;

  /// @param sees_sums  whether a step reduces all that the gradients have accumulated, as in DDP
  explicit NonFiniteGradients(bool sees_sums = false) : sees_sums_(sees_sums) {}

  /// Chooses the mode of a step that begins now. Call it on all ranks, because it ends a series of
  /// isolating steps with a small reduction, for which it waits.
  /// @param may_isolate  whether `rule` is that of a recipe
  /// @throws as Communicator's calls
  Mode begin_step(StepStatistics& statistics, Communicator& communicator, const Rule& rule,
                  const Ballot& ballot, bool may_isolate);
  Mode mode() const { return mode_; }

  /// Declares that a loss scaler skips each update that is not finite.
  void note_loss_scaler() { has_loss_scaler_ = true; }
  /// Whether a step since the last call has had NaN as its result for the sake of that scaler.
  bool take_shown_overflow() { return has_shown_overflow_.exchange(false); }

  /// For kLook. `gradients` has this rank's values for each of the `parameters`.
  void look(const Tensors& parameters, const Tensors& gradients);
  /// For kIsolate, on all ranks. It fills the gradients with zeros that are not finite on more than
  /// half of the voters, unless all are like that. If the others are huge, all ranks divide them by
  /// one power of two. It waits for no device, except after survive().
  /// @return [parameters] the factors for restore()
  /// @throws as Communicator's calls
  at::Tensor set_aside(Communicator& communicator, const Ballot& ballot, const Tensors& parameters,
                       const Tensors& gradients);
  /// Undoes that division, and fills the results of the cleared gradients with NaN, which a loss
  /// scaler and the program must see. With Ballot::discards_non_finite they keep their zeros.
  void restore(const at::Tensor& aside, const Tensors& results) const;

  /// Call it after each update, or when the program has skipped one. It returns the parameters that
  /// have just proved to stay non-finite, and waits for the device unless the mode was kOff.
  Tensors end_update(bool was_applied);

 private:
  using Key = const at::TensorImpl*;
  struct Counts {
    Tensors parameters;
    at::Tensor steps;  ///< [parameters] in how many steps each gradient was not finite
  };
  /// The latest updates in a row in which a gradient was not finite.
  struct Run {
    int updates = 0;
    int applied = 0;
  };
  /// The steps in which a voter has overflowed, since it was last calm for long.
  struct Overflows {
    std::int64_t count = 0;
    std::int64_t last_step = 0;
  };

  bool is_overflow_hidden(const health::Step& failures);
  bool is_still_needed(Communicator& communicator, const Rule& rule, const Ballot& ballot);
  void count(const Tensors& parameters, const at::Tensor& is_non_finite);
  Tensors take_most_affected();

  const bool sees_sums_;
  std::atomic<Mode> mode_ = Mode::kOff;
  bool is_captured_ = false;
  bool restores_ = true;
  int steps_left_ = 0;  // in the current series of isolating steps
  int next_series_ = 1;
  int quiet_steps_ = 0;
  at::Tensor has_set_aside_;  // in the current series; a scalar of bool, or undefined

  std::atomic<bool> has_loss_scaler_ = false;
  std::atomic<bool> has_shown_overflow_ = false;
  bool shows_overflow_ = false;   // in the current step
  bool is_overflow_due_ = false;  // in the next step
  bool were_scaled_ = false;      // whether the gradients have had the size of scaled ones
  std::int64_t steps_ = 0;
  std::map<int, Overflows> overflows_;  // by voter

  std::mutex mutex_;  // guards the members below
  std::map<std::vector<Key>, Counts> counts_;
  std::map<Key, Run> runs_;
  std::set<Key> lasting_;
  int unread_updates_ = 0;
};

}  // namespace byzccl::torch
