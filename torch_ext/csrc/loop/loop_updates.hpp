// SPDX-License-Identifier: MIT
// Guards and counts the updates of a C++ loop.

#pragma once

#include <cstdint>
#include <optional>
#include <vector>

#include "torch_ext/csrc/replicas/driver.hpp"

namespace byzccl::torch {

/// An update ends with the first end_update() after a reduction. In a loop that never calls that,
/// each reduction counts as an update.
class LoopUpdates {
 public:
  /// The references must outlive it.
  /// @param needs_guard  whether a result that is not finite would reach an unguarded optimizer
  LoopUpdates(replicas::Driver& driver, const NamedTensors& parameters, bool needs_guard);

  /// The updates of the model so far, if they are known.
  std::optional<std::int64_t> count() const;
  /// The reductions of the last update, or 0.
  std::int64_t reductions_per_update() const { return last_passes_; }
  /// The updates with a gradient that was not finite, as far as the device has reported them.
  std::int64_t non_finite() const { return guard_.non_finite(); }

  /// Call it before the backward pass of `step`, unless a CUDA graph captures that.
  void before_step(std::int64_t step);
  void note_reduction() { ++open_passes_; }
  /// From now on, a CUDA graph may begin reductions that note_reduction() does not see.
  void note_capture() { is_captured_ = true; }
  void note_report(std::int64_t step, const Report& report);
  /// Replaces each gradient of these parameters that is not finite by zeros, if it enforces.
  /// @param is_repeated  whether a closure has been evaluated before in this update
  void guard(const std::vector<at::Tensor>& parameters, std::int64_t next_step,
             bool is_repeated = false);
  void end_update(std::int64_t next_step, bool was_skipped = false);
  /// Continues at `step` from that many updates, or from an unknown number.
  void resume(std::int64_t step, std::optional<std::int64_t> updates);
  bool is_guarded() const { return is_guarded_; }
  /// Warns if a result that was not finite has reached the parameters.
  void warn_if_unguarded();

 private:
  GuardedUpdates::Lasting note_lasting(const std::vector<at::Tensor>& guarded);
  void note_guard(std::int64_t next_step);

  replicas::Driver& driver_;
  const NamedTensors& parameters_;
  bool needs_guard_;
  GuardedUpdates& guard_;
  health::LastingNotices::Ids lasting_;
  health::LastingNotices::Ids trained_;  // guard() adds its parameters once lasting_ has any.
  std::optional<std::int64_t> updates_ = 0;
  std::int64_t first_step_ = 0;
  bool has_warned_of_unreadable_ = false;
  std::int64_t open_passes_ = 0;  // since the last end of an update
  std::int64_t last_passes_ = 0;
  bool is_guarded_ = false;   // whether the loop has ever called guard()
  bool was_applied_ = false;  // whether it has done so since the last backward pass
  bool was_skipped_ = false;  // whether end_update() has said so since then
  bool is_captured_ = false;
  std::optional<std::int64_t> non_finite_step_;  // the first unjudged one that was not finite
};

}  // namespace byzccl::torch
