// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"

#include <ATen/core/grad_mode.h>
#include <ATen/ops/_foreach_norm.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/full.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/stack.h>
#include <ATen/ops/where.h>

#include <algorithm>
#include <byzccl/in_call_order.hpp>
#include <byzccl/subgroups.hpp>
#include <cmath>
#include <cstddef>
#include <limits>
#include <utility>

#include "csrc/health/suspects/observation.hpp"
#include "torch_ext/csrc/tensor/blocking_reduction.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr double kNotANumber = std::numeric_limits<double>::quiet_NaN();
/// Each series of isolating steps is twice as long as the one before, up to this length. After as
/// many ordinary steps, the next series has one step again.
constexpr int kLongestSeries = 64;
/// A gradient stays non-finite if an optimizer has stepped so often beside it.
constexpr int kAppliedUpdates = 3;
/// So it does after so many skipped updates, in which a loss scaler divides its scale by a million.
constexpr int kSkippedUpdates = 20;
/// Once such a gradient is known, the host reads the counts only after so many updates.
constexpr int kUpdatesPerRead = 16;
/// A loss scaler sees so many overflows of a voter, until that has had none for kCalmSteps. In as
/// many steps, a GradScaler doubles its scale.
constexpr int kShownOverflows = 2;
constexpr std::int64_t kCalmSteps = 2000;
/// The ballot of a rank that does not participate.
constexpr double kAbstention = 0.5;
/// A tie must not become a majority by rounding.
constexpr double kMajority = 0.501;

/// The squared distances of 2^40 such values still fit into float32.
constexpr double kLargestSafeValue = 0x1p40;

/// Returns [gradients].
at::Tensor largest_values(std::vector<at::Tensor> gradients) {
  for (at::Tensor& each : gradients) {
    if (each.numel() == 0) each = each.new_zeros({1});  // An empty tensor has no maximum.
  }
  return at::stack(at::_foreach_norm(gradients, std::numeric_limits<double>::infinity()));
}

/// The distances of float16 cannot overflow, and those of float64 have their own range.
bool is_scalable(const at::Tensor& gradient) {
  return gradient.scalar_type() == at::kFloat || gradient.scalar_type() == at::kBFloat16;
}

/// The algorithm sketched has no median. It trusts the code of all ranks, so a mean counts votes.
Rule rule_for_votes(const Communicator& communicator) {
  return Rule::parse(communicator.algorithm() == Algorithm::kSketched ? "mean" : "median");
}

bool has_subgroups(const Communicator& communicator) {
  return subgroups_of(communicator.options(), communicator.size()).subgroups > 1;
}

}  // namespace

NonFiniteGradients::Mode NonFiniteGradients::begin_step(StepStatistics& statistics,
                                                        Communicator& communicator,
                                                        const Rule& rule, const Ballot& ballot,
                                                        bool may_isolate) {
  ++steps_;
  shows_overflow_ = false;
  if (is_captured_) return mode_;
  if (is_capturing(communicator.device())) {
    // Replays repeat the vote for ever, so an overflow must not cause it. The ranks that hold
    // different parts of a vector may know different parameters.
    is_captured_ = true;
    const std::lock_guard lock(mutex_);
    if (mode_ == Mode::kLook || lasting_.empty() || communicator.options().parts > 1)
      mode_ = Mode::kOff;
    return mode_;
  }
  const std::vector<StepStatistics::Step> latest = statistics.latest_failures();
  health::Step failures;
  for (const StepStatistics::Step& each : latest) failures.reports.push_back(&each->report);
  const bool has_failed = failures.has_failed(has_subgroups(communicator));
  restores_ = !ballot.discards_non_finite;
  if (!may_isolate || !ballot.enforce) {
    steps_left_ = 0;
    return mode_ = has_failed ? Mode::kLook : Mode::kOff;
  }
  // Only then have the ranks compared their decisions, so that all know the same broken vectors.
  const bool are_reports_equal = communicator.algorithm() == Algorithm::kSketched &&
                                 ballot.checks_result && !has_subgroups(communicator);
  const bool may_show = !has_failed && restores_ && are_reports_equal;
  // It waits for one step, in which Python looks for the scaler.
  shows_overflow_ =
      std::exchange(is_overflow_due_, may_show && is_overflow_hidden(failures)) && may_show;
  if (shows_overflow_ && has_loss_scaler_) has_shown_overflow_ = true;
  if (shows_overflow_) steps_left_ = std::max(steps_left_, 1);
  if (steps_left_ == 0) {
    const bool was_isolating = mode_.exchange(Mode::kOff) == Mode::kIsolate;
    if (!has_failed && !(was_isolating && is_still_needed(communicator, rule, ballot))) {
      quiet_steps_ = std::min(quiet_steps_ + 1, kLongestSeries);
      if (quiet_steps_ == kLongestSeries) next_series_ = 1;
      return Mode::kOff;
    }
    steps_left_ = next_series_;
    next_series_ = std::min(2 * next_series_, kLongestSeries);
    quiet_steps_ = 0;
    has_set_aside_.reset();
  }
  --steps_left_;
  return mode_ = Mode::kIsolate;
}

/// A loss scaler that never sees the overflows of rare samples keeps a scale at which they never
/// count. Those end once the scale fits, whereas a faulty device must not ruin the scale.
bool NonFiniteGradients::is_overflow_hidden(const health::Step& failures) {
  were_scaled_ = were_scaled_ || health::may_be_scaled(failures.reports);
  bool is_hidden = false;
  for (const Report* report : failures.reports) {
    for (const int voter : report->broken) {
      if (voter >= std::ssize(report->reach) || std::isfinite(report->reach[voter])) continue;
      Overflows& own = overflows_[voter];
      if (steps_ - own.last_step > kCalmSteps) own.count = 0;
      own.count += std::exchange(own.last_step, steps_) != steps_;
      is_hidden = is_hidden || own.count <= kShownOverflows;
    }
  }
  return is_hidden && were_scaled_;
}

/// The ranks that have set a gradient aside send NaN to the step's own rule. Its failure is known
/// to all ranks, also to those that hold other parts of the vector, and no minority can cause it.
bool NonFiniteGradients::is_still_needed(Communicator& communicator, const Rule& rule,
                                         const Ballot& ballot) {
  const at::NoGradGuard no_grad;
  const InCallOrder order;
  const at::Tensor value = at::full({1}, 0, at::dtype(at::kFloat).device(communicator.device()));
  if (has_set_aside_.defined()) value.masked_fill_(has_set_aside_, kNotANumber);
  const Ballot own{.vote = ballot.vote,
                   .weight_cap = ballot.weight_cap,
                   .lowers_f = ballot.lowers_f,
                   .checks_result = ballot.checks_result};
  const Report report = reduce_whole(communicator, rule, {value}, own).report();
  return health::has_failed_closed(report, has_subgroups(communicator));
}

void NonFiniteGradients::look(const Tensors& parameters, const Tensors& gradients) {
  const at::NoGradGuard no_grad;
  if (!gradients.empty()) count(parameters, at::isfinite(largest_values(gradients)).logical_not());
}

at::Tensor NonFiniteGradients::set_aside(Communicator& communicator, const Ballot& ballot,
                                         const Tensors& parameters, const Tensors& gradients) {
  const at::NoGradGuard no_grad;
  const InCallOrder order;
  const at::Tensor largest = largest_values(gradients);
  const at::Tensor excess = largest.div(kLargestSafeValue).to(at::kFloat).nan_to_num(0, 0).max();
  // Only the ranks themselves know their scalers, so they vote on that too.
  const at::Tensor shows = at::full({1}, shows_overflow_ && has_loss_scaler_, excess.options());
  const at::Tensor votes =
      at::cat({at::isfinite(largest).logical_not().to(at::kFloat), shows, excess.unsqueeze(0)});
  if (!ballot.vote.counts()) votes.fill_(kAbstention);
  reduce_whole(communicator, rule_for_votes(communicator), {votes},
               {.lowers_f = ballot.lowers_f, .checks_result = ballot.checks_result});
  const at::Tensor is_non_finite = votes.slice(0, 0, -2).gt(kMajority);
  // If nothing is left to protect, the rule must fail closed, and must not learn from zeros.
  const at::Tensor aside = is_non_finite.logical_and(is_non_finite.all().logical_not());
  // Unlike a logarithm, the bits of the exponent are the same on every device.
  constexpr std::int32_t kExponentBits = 0x7f800000;
  at::Tensor scale = votes[-1].nan_to_num(1, 1).clamp_min(1);
  scale = scale.view(at::kInt).bitwise_and(kExponentBits).view(at::kFloat);
  if (!std::ranges::all_of(gradients, is_scalable)) scale.fill_(1);
  for (std::size_t i = 0; i < gradients.size(); ++i)
    gradients[i].masked_fill_(aside[static_cast<std::int64_t>(i)], 0).div_(scale);
  at::Tensor factors = at::where(aside, restores_ ? kNotANumber : 1.0, scale);
  factors.masked_fill_(votes[-2].gt(kMajority), kNotANumber);
  if (is_captured_) return factors;
  count(parameters, is_non_finite);
  const at::Tensor has_acted = aside.any().logical_or(scale.gt(1));
  has_set_aside_ = has_set_aside_.defined() ? has_set_aside_.logical_or(has_acted) : has_acted;
  return factors;
}

void NonFiniteGradients::restore(const at::Tensor& aside, const Tensors& results) const {
  const at::NoGradGuard no_grad;
  for (std::size_t i = 0; i < results.size(); ++i)
    results[i].mul_(aside[static_cast<std::int64_t>(i)]);
  if (!aside.is_cpu()) cuda_part(aside.device()).record_current_stream(aside);
}

void NonFiniteGradients::count(const Tensors& parameters, const at::Tensor& is_non_finite) {
  std::vector<Key> keys;
  keys.reserve(parameters.size());
  for (const at::Tensor& each : parameters) keys.push_back(each.unsafeGetTensorImpl());
  const std::lock_guard lock(mutex_);
  const auto [place, is_new] = counts_.try_emplace(std::move(keys));
  if (is_new) {
    place->second = {parameters, is_non_finite.to(at::kLong)};
  } else {
    place->second.steps.add_(is_non_finite);
    // A sum that is finite again was cleared, as a discriminator's is after its generator's pass.
    if (sees_sums_ && restores_) place->second.steps.mul_(is_non_finite);
  }
}

/// Returns the parameters that were not finite in most steps, or none if all are alike. A result
/// that has failed closed spreads NaN to all gradients that the later steps of an update add to.
NonFiniteGradients::Tensors NonFiniteGradients::take_most_affected() {
  std::map<Key, std::int64_t> steps;
  Tensors all;
  for (const auto& [keys, counts] : std::exchange(counts_, {})) {
    const at::Tensor read = counts.steps.cpu();
    for (std::size_t i = 0; i < keys.size(); ++i) {
      if (!steps.contains(keys[i])) all.push_back(counts.parameters[i]);
      steps[keys[i]] += read.const_data_ptr<std::int64_t>()[i];
    }
  }
  std::int64_t most = 0;
  for (const auto& [key, own] : steps) most = std::max(most, own);
  const auto has_fewer = [&](const at::Tensor& each) {
    return steps.at(each.unsafeGetTensorImpl()) < most;
  };
  return std::erase_if(all, has_fewer) > 0 ? all : Tensors();
}

NonFiniteGradients::Tensors NonFiniteGradients::end_update(bool was_applied) {
  const std::lock_guard lock(mutex_);
  if (!counts_.empty() && !lasting_.empty() && ++unread_updates_ < kUpdatesPerRead) return {};
  unread_updates_ = 0;
  std::map<Key, Run> earlier = std::exchange(runs_, {});
  Tensors found;
  for (const at::Tensor& parameter : take_most_affected()) {
    const Key key = parameter.unsafeGetTensorImpl();
    if (lasting_.contains(key)) continue;
    Run& run = runs_[key] = earlier[key];
    ++run.updates;
    run.applied += was_applied ? 1 : 0;
    if (run.applied < kAppliedUpdates && run.updates < kSkippedUpdates) continue;
    lasting_.insert(key);
    found.push_back(parameter);
  }
  return found;
}

}  // namespace byzccl::torch
