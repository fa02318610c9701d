// SPDX-License-Identifier: MIT
// Sees the operators of a step through a RecordFunction callback, as torch's profiler does. The
// training's own calls are neither replaced nor rerouted.

#pragma once

#include <cstdint>
#include <memory>
#include <string>

#include "torch_ext/csrc/verify/step_check.hpp"

namespace byzccl::torch::verify {

/// While it exists, the operators of the thread that has created it are verified, and those of that
/// thread's backward passes. Any thread may destroy it. Several observers of one thread share each
/// check, and the options of the oldest one apply.
class Observer {
 public:
  explicit Observer(std::shared_ptr<StepCheck> step);
  ~Observer();
  Observer(const Observer&) = delete;
  Observer& operator=(const Observer&) = delete;

 private:
  std::uint64_t handle_;
};

/// Returns the steps that observe this thread, and removes the callbacks of those that have ended.
Steps current_steps();

/// Whether an operator that this thread calls now would reach an observer.
bool is_observed();

/// Counts work of this thread that bypasses the dispatcher, in VerifiedOperators::unseen.
void note_unseen(const std::string& kind);

}  // namespace byzccl::torch::verify
