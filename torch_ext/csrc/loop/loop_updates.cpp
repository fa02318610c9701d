// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_updates.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "torch_ext/csrc/common/as_real.hpp"
#include "torch_ext/csrc/replicas/measurements.hpp"

namespace byzccl::torch {

using replicas::id_of;

LoopUpdates::LoopUpdates(replicas::Driver& driver, const NamedTensors& parameters, bool needs_guard)
    : driver_(driver), parameters_(parameters), needs_guard_(needs_guard), guard_(driver.guard()) {}

std::optional<std::int64_t> LoopUpdates::count() const {
  const bool has_unseen_updates = !is_guarded_ && last_passes_ > 0;
  return has_unseen_updates ? std::nullopt : updates_;
}

void LoopUpdates::before_step(std::int64_t step) {
  warn_if_unguarded();
  const bool was_applied = std::exchange(was_applied_, false);
  if (!std::exchange(was_skipped_, false) && !was_applied) {
    // A loop that accumulates over several reductions has skipped an update only after as many.
    const bool was_skipped =
        is_guarded_ && driver_.was_non_finite() && open_passes_ >= last_passes_;
    if (open_passes_ == 0 || (is_guarded_ && !was_skipped)) return;
    if (!is_guarded_) last_passes_ = open_passes_;
    open_passes_ = 0;
    driver_.after_update(step, was_skipped);
  }
  for (const at::Tensor& each : driver_.find_lasting(was_applied)) lasting_.insert(id_of(each));
}

void LoopUpdates::note_report(std::int64_t step, const Report& report) {
  const bool is_non_finite = report.failed || report.check.finding == ResultFinding::kNotFinite;
  if (is_non_finite && !report.check.discarded && !non_finite_step_) non_finite_step_ = step;
}

/// Only guarded parameters count, so step() ignores those that no optimizer holds.
GuardedUpdates::Lasting LoopUpdates::note_lasting(const std::vector<at::Tensor>& guarded) {
  GuardedUpdates::Lasting lasting;
  for (const at::Tensor& each : guarded) {
    if (!each.defined()) continue;
    trained_.insert(id_of(each));
    if (!lasting_.contains(id_of(each))) lasting.others.push_back(each.grad());
  }
  lasting.trained = std::ssize(trained_);
  lasting.parameters =
      std::ranges::count_if(lasting_, [&](auto id) { return trained_.contains(id); });
  return lasting;
}

void LoopUpdates::guard(const std::vector<at::Tensor>& parameters, std::int64_t next_step,
                        bool is_repeated) {
  GuardedUpdates::Call call;
  call.first_parameter = parameters.empty() ? 0 : id_of(parameters.front());
  call.has_new_gradients = !is_repeated && (open_passes_ > 0 || !was_applied_);
  call.is_replayed = is_captured_;
  if (!lasting_.empty()) call.lasting = note_lasting(parameters);
  std::vector<at::Tensor> gradients;
  gradients.reserve(parameters.size());
  for (const at::Tensor& each : parameters) {
    if (each.defined()) gradients.push_back(each.grad());
  }

  note_guard(next_step);
  was_applied_ = true;
  const std::int64_t unreadable = guard_.apply(gradients, call);
  if (unreadable > 0 && !std::exchange(has_warned_of_unreadable_, true))
    driver_.monitor().reporter().say("update-not-guarded", {{"count", unreadable}});
  driver_.report_guard();
}

/// All passes before the first guard have belonged to its update.
void LoopUpdates::note_guard(std::int64_t next_step) {
  if (!std::exchange(is_guarded_, true)) open_passes_ = next_step - first_step_;
}

void LoopUpdates::end_update(std::int64_t next_step, bool was_skipped) {
  note_guard(next_step);
  was_skipped_ |= was_skipped;
  if (open_passes_ == 0) return;
  last_passes_ = std::exchange(open_passes_, 0);
  driver_.after_update(next_step, was_skipped);
  if (updates_ && !was_skipped) ++*updates_;
}

/// A program's own loss scaler skips its first updates, and so has not called the guard yet.
void LoopUpdates::warn_if_unguarded() {
  const std::optional<std::int64_t> step = std::exchange(non_finite_step_, std::nullopt);
  if (is_guarded_ || !step || !needs_guard_) return;
  std::vector<at::Tensor> values;
  for (const auto& [name, each] : parameters_) {
    if (each.requires_grad() && replicas::has_plain_values(each))
      values.push_back(as_real(each.detach()));
  }
  std::erase_if(values, [](const at::Tensor& each) { return !replicas::is_usual_float(each); });
  needs_guard_ = std::ranges::none_of(torch::largest_magnitudes(values),
                                      [](double size) { return std::isnan(size); });
  if (!needs_guard_) driver_.monitor().reporter().tell({"non-finite-unguarded", step});
}

void LoopUpdates::resume(std::int64_t step, std::optional<std::int64_t> updates) {
  first_step_ = step;
  updates_ = updates;
  open_passes_ = 0;
  if (!is_guarded_) last_passes_ = 0;
}

}  // namespace byzccl::torch
