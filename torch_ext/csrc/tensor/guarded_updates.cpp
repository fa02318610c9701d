// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/tensor/guarded_updates.hpp"

#include <algorithm>

namespace byzccl::torch {

std::int64_t GuardedUpdates::apply(const std::vector<at::Tensor>& gradients, const Call& call) {
  const bool begins = begins_update(call);
  if (call.lasting) {
    has_lasting_ = true;
    // A job in which most gradients stay non-finite is not learning.
    const bool are_most_lasting = 2 * call.lasting->parameters > call.lasting->trained;
    other_gradients_.apply(are_most_lasting ? gradients : call.lasting->others,
                           {.enforce = false, .begins_update = begins}, call.found_inf);
  }
  return guard_.apply(gradients, {.enforce = enforces_, .begins_update = begins}, call.found_inf);
}

/// Replays begin no reduction on the host, so a repeated call then shows a new update.
bool GuardedUpdates::begins_update(const Call& call) {
  const std::lock_guard lock(mutex_);
  const bool begins = call.has_new_gradients || guarded_.contains(call.first_parameter);
  if (begins) guarded_.clear();
  if (call.is_replayed) guarded_.insert(call.first_parameter);
  return begins;
}

std::int64_t GuardedUpdates::lost_in_a_row() const {
  const GuardCounts counts = guard_.counts();
  const std::int64_t run = has_lasting_ ? other_gradients_.counts().run : counts.run;
  return std::min(run, counts.non_finite - non_finite_at_load_);
}

}  // namespace byzccl::torch
