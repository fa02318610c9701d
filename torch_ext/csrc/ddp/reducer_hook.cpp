// SPDX-License-Identifier: MIT
// The hook of a Reducer. It runs in the program's backward pass: nothing here waits, runs Python
// (but a tamper) or throws.

#include <ATen/OpMathType.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/isfinite.h>
#include <ATen/ops/lerp.h>
#include <ATen/ops/where.h>
#include <unistd.h>

#include <atomic>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/vote.hpp>
#include <mutex>
#include <tuple>
#include <utility>
#include <vector>

#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/backward_errors.hpp"
#include "torch_ext/csrc/common/in_order.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"
#include "torch_ext/csrc/ddp/reducer_step.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"
#include "torch_ext/csrc/ddp/watched_step.hpp"

namespace byzccl::torch {

/// Threads may share one.
class StepChoices {
 public:
  /// This and use_rule() throw InvalidArgument for a rule that cannot survive lost ranks, or run on
  /// sketches, if the communicator needs that.
  StepChoices(Rule rule, double weight_cap, bool enforce, const Communicator& communicator)
      : survives_(communicator.survival() != nullptr),
        ranks_(communicator.size()),
        options_(communicator.options()) {
    ballot_.weight_cap = weight_cap;
    ballot_.enforce = enforce;
    ballot_.finds_zeros = true;
    use_rule(std::move(rule));
  }

  void use_rule(Rule rule) {
    if (survives_) check_surviving_rule(rule);
    if (options_.algorithm == Algorithm::kSketched) check_ranks(rule, ranks_, options_);
    const std::lock_guard lock(mutex_);
    rule_ = std::move(rule);
  }
  void use_vote(Vote vote) {
    const std::lock_guard lock(mutex_);
    ballot_.vote = vote;
  }
  void ignore(std::vector<int> ranks) {
    const std::lock_guard lock(mutex_);
    ballot_.ignored = std::move(ranks);
  }

  /// Of the step that begins now.
  std::pair<Rule, Ballot> now() const {
    const std::lock_guard lock(mutex_);
    return {rule_, ballot_};
  }

 private:
  const bool survives_;
  const int ranks_;
  const CommunicatorOptions options_;
  mutable std::mutex mutex_;
  Rule rule_;
  Ballot ballot_;
};

/// m = beta m + (1 - beta) g for each parameter; the first m is g. Of Karimireddy, He, Jaggi,
/// "Learning from History for Byzantine Robust Optimization", ICML 2021; El Mhamdi, Guerraoui,
/// Rouault, "Distributed Momentum for Byzantine-resilient Stochastic Gradient Descent", ICLR 2021,
/// has it without the factor 1 - beta.
class WorkerMomentum {
 public:
  /// @throws InvalidArgument unless 0 <= beta < 1; with 0 a gradient stays as it is
  WorkerMomentum(double beta, const NamedTensors& parameters);

  /// The bucket's gradients become the momentum. An element that is not finite is sent as it comes,
  /// but not kept: the next step begins from the one before.
  void add(const c10d::GradBucket& bucket);

  NamedTensors state() const { return last_.state(); }
  /// A state that PreviousOutputs::check() lets pass; without momentum a no-op.
  void load(const NamedTensors& state) {
    if (beta_ > 0) last_.load(state);
  }

 private:
  const double beta_;
  PreviousOutputs last_;  // float32 for gradients of fewer bits: small changes add up there
};

WorkerMomentum::WorkerMomentum(double beta, const NamedTensors& parameters)
    : beta_(beta), last_(parameters) {
  BYZCCL_CHECK(beta >= 0 && beta < 1, "momentum must be in [0, 1), got ", beta);
}

void WorkerMomentum::add(const c10d::GradBucket& bucket) {
  if (beta_ == 0) return;
  const at::NoGradGuard no_grad;
  const at::Tensor& gradient = bucket.getBuffer();
  const at::ScalarType type = at::toOpMathType(gradient.scalar_type());
  const PreviousOutputs::Room last = last_.recall(bucket, type);
  const at::Tensor now = gradient.to(type);
  const at::Tensor next = last.known ? at::lerp(last.flat, now, 1 - beta_) : now;
  last_.keep(at::where(at::isfinite(next), next, last.flat), last);
  gradient.copy_(next);
}

using c10::ivalue::Future;

class ReducerHook::Impl {
 public:
  Impl(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
       ReducerHookOptions options)
      : maker_(getpid()),
        managed_(count_managed(reducer)),
        communicator_(std::move(communicator)),
        may_skip_(options.buckets_may_be_skipped),
        tamper_(std::move(options.tamper)),
        compression_(options.compress),
        outputs_(options.parameters),
        momentum_(options.momentum, options.parameters),
        choices_(std::move(options.rule), options.weight_cap, options.enforce, *open()),
        survival_(open()->survival()),
        device_(open()->device()),
        voter_(open()->rank() / open()->options().ranks_per_voter),
        reads_late_(device_.is_cuda() && !survival_),
        watching_(tamper_ || options.momentum != 0),
        tally_(open()->size() / open()->options().ranks_per_voter),
        thread_([this](ReducerStep step) { complete(std::move(step)); },
                [this] { return own_stream(device_); }) {}

  c10::intrusive_ptr<Future> run(c10d::GradBucket& bucket) {
    auto done = c10::make_intrusive<Future>(c10::TensorType::get(), device_.is_cpu()
                                                                        ? std::vector<at::Device>{}
                                                                        : std::vector{device_});
    if (getpid() != maker_) {
      done->setError(std::make_exception_ptr(std::runtime_error(concat(
          "the hook was made in process ", maker_, " and used in ", getpid(),
          ", which was forked from it: there, make a process group and a model of its own"))));
      return done;
    }
    if (step_.buckets.empty()) begin();
    step_.buckets.push_back({done, bucket.getBuffer(), {}, {}, {}});
    add(bucket, step_.buckets.back());
    step_.parameters += static_cast<std::int64_t>(bucket.getParameters().size());
    if (step_.parameters == managed_) finish();
    return done;
  }

  std::int64_t begun() const { return begun_; }

  std::exception_ptr error() const {
    const std::lock_guard lock(mutex_);
    return error_;
  }

  /// The answer of `ask` about the tally. A step whose report cannot be read has failed late.
  template <class Ask>
  auto read(const Ask& ask) {
    while (true) {
      try {
        return ask(tally_);
      } catch (const std::exception&) {
        const std::lock_guard lock(mutex_);
        if (!error_) error_ = std::current_exception();
      }
    }
  }

  StepChoices& choices() { return choices_; }
  PreviousOutputs& outputs() { return outputs_; }
  WorkerMomentum& momentum() { return momentum_; }
  StepStatistics& tally() { return tally_; }
  Watching& watching() { return watching_; }
  void read_reports_late(bool late) { reads_late_ = late; }

 private:
  std::shared_ptr<Communicator> open() const {
    auto communicator = communicator_.lock();
    if (!communicator) throw Error("the communicator is closed");
    return communicator;
  }

  void begin() {
    {
      const std::lock_guard lock(mutex_);
      error_ = nullptr;
    }
    std::tie(step_.rule, step_.ballot) = choices_.now();
    step_.keeps_output = row_of(step_.rule.kind).needs_previous;
    step_.watched = watching_.begin(begun_++, reads_late_ && !step_.keeps_output);
    step_.participates = step_.ballot.vote.counts();
    try {
      step_.exchange = open()->begin(step_.rule, step_.ballot);
    } catch (const std::exception&) {
      step_.failure = std::current_exception();
    }
    if (!may_skip_) return;
    // The Reducer passes wholly unused buckets by: the backward pass may end before all are seen.
    try {
      at_end_of_backward([this] { finish(); });
    } catch (const std::exception&) {  // not in a backward pass: none is passed by then
    }
  }

  void add(const c10d::GradBucket& bucket, ReducerStep::PendingBucket& entry) {
    try {
      if (step_.participates) momentum_.add(bucket);
    } catch (const std::exception&) {
      if (!step_.failure) step_.failure = std::current_exception();
    }
    if (tamper_) {
      try {
        tamper_(entry.buffer);
      } catch (...) {
        if (!step_.tampered) step_.tampered = std::current_exception();
      }
    }
    // Also after a failure: the other ranks count on this bucket.
    if (!step_.exchange) return;
    try {
      step_.watched.add(bucket);
      entry.sent = compression_.compress(entry.buffer);
      if (step_.keeps_output) entry.room = outputs_.recall(bucket, entry.sent.scalar_type());
      if (survival_) step_.retain(entry);  // last: a repeated step comes after all work so far
      step_.exchange->add(entry.sent, entry.room ? entry.room->previous() : std::nullopt);
    } catch (const std::exception&) {
      if (!step_.failure) step_.failure = std::current_exception();
    }
  }

  /// A no-op when nothing is pending.
  void finish() {
    if (step_.buckets.empty()) return;
    ReducerStep step = std::exchange(step_, {});
    try {
      if (step.exchange) step.pending = step.exchange->finish();
    } catch (const std::exception&) {
      if (!step.failure) step.failure = std::current_exception();
    }
    try {
      step.watched.finish(*open());
    } catch (const std::exception&) {
      if (!step.failure) step.failure = std::current_exception();
    }
    if (step.tampered && !throw_after_backward(step.tampered)) step.failure = step.tampered;
    thread_.push(std::move(step));
  }

  /// On the thread: all that the program may ask for is there before the first bucket is done.
  void complete(ReducerStep step) {
    try {
      if (step.pending) settle(step);
    } catch (const std::exception&) {
      if (!step.failure) step.failure = std::current_exception();
    }
    // The tamper's error came first.
    if (step.failure && step.tampered) step.failure = step.tampered;
    {
      const std::lock_guard lock(mutex_);
      error_ = step.tampered ? step.tampered : step.failure;
    }
    step.end();
  }

  /// Waits for the reduction. Nothing waits for a device, unless the step outlives a loss, or what
  /// the rule keeps depends on what it found.
  void settle(ReducerStep& step) {
    std::optional<StepReport> told;
    if (survival_) {
      survival_->settle(step.rule, step.calls(), [&](bool again) {
        if (again) step.reduce_again(*open());
        Report report = step.pending->await_result();
        step.decompress();
        told = step.watched.read(std::move(report), voter_, outputs_);
      });
    } else {
      step.wait();
      step.decompress();
    }
    if (!told) {
      auto read = [this, pending = *step.pending, watched = std::move(step.watched)]() mutable {
        return watched.read(pending.report(), voter_, outputs_);
      };
      if (reads_late_ && !step.keeps_output) return tally_.add_unread(std::move(read));
      told = read();
    }
    // As all ranks do, even if this one's tamper threw.
    if (!told->report.failed) step.keep_outputs(outputs_);
    tally_.add(std::move(*told));
  }

  const pid_t maker_;
  const std::int64_t managed_;
  const std::weak_ptr<Communicator> communicator_;
  const bool may_skip_;
  const std::function<void(const at::Tensor&)> tamper_;
  const Compression compression_;
  PreviousOutputs outputs_;
  WorkerMomentum momentum_;
  StepChoices choices_;
  const std::shared_ptr<recovery::Survival> survival_;  // null: a loss ends the step
  const at::Device device_;
  const int voter_;  // this rank's row in a report
  std::atomic<bool> reads_late_;
  Watching watching_;
  std::atomic<std::int64_t> begun_ = 0;
  StepStatistics tally_;

  mutable std::mutex mutex_;  // guards the error
  std::exception_ptr error_;
  ReducerStep step_;             // the backward pass's alone
  InOrder<ReducerStep> thread_;  // last: it ends before what it uses does
};

ReducerHook::ReducerHook(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
                         ReducerHookOptions options)
    : impl_(std::make_unique<Impl>(reducer, std::move(communicator), std::move(options))) {}

ReducerHook::~ReducerHook() = default;

void ReducerHook::use_rule(Rule rule) { impl_->choices().use_rule(std::move(rule)); }
void ReducerHook::use_vote(Vote vote) { impl_->choices().use_vote(vote); }
void ReducerHook::ignore(std::vector<int> ranks) { impl_->choices().ignore(std::move(ranks)); }
std::int64_t ReducerHook::begun() const { return impl_->begun(); }
std::exception_ptr ReducerHook::error() const { return impl_->error(); }

std::optional<Report> ReducerHook::report() {
  const auto last = impl_->read([](StepStatistics& tally) { return tally.last(); });
  return last ? std::optional(last->report) : std::nullopt;
}

StepCounts ReducerHook::counts() {
  return impl_->read([](StepStatistics& tally) { return tally.counts(); });
}

void ReducerHook::watch(bool on) {
  impl_->watching().watch(on);
  impl_->tally().watch(on);
}

std::vector<std::shared_ptr<StepReport>> ReducerHook::steps(std::int64_t first, bool all) {
  return impl_->read([=](StepStatistics& tally) { return tally.steps(first, all); });
}

void ReducerHook::measure(std::int64_t every, Rule rule) {
  BYZCCL_CHECK(every >= 0, "every must not be negative, got ", every);
  impl_->watching().measure(every, std::move(rule), impl_->begun());
}

NamedTensors ReducerHook::previous_outputs() const { return impl_->outputs().state(); }

NamedTensors ReducerHook::momentum() const { return impl_->momentum().state(); }

void ReducerHook::load(StepCounts counts, const NamedTensors& previous_outputs,
                       const NamedTensors& momentum) {
  impl_->outputs().check(previous_outputs);
  impl_->outputs().check(momentum);
  impl_->outputs().load(previous_outputs);
  impl_->momentum().load(momentum);
  impl_->tally().load(std::move(counts));
}

void ReducerHook::read_reports_late(bool late) { impl_->read_reports_late(late); }
std::size_t ReducerHook::unread() const { return impl_->tally().unread(); }

void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer) {
  using Impl = ReducerHook::Impl;
  /// The Reducer's own object; the hook is shared with those who ask it for reports.
  class Attached : public c10d::CppCommHookInterface<std::shared_ptr<Impl>> {
   public:
    using CppCommHookInterface::CppCommHookInterface;
    c10::intrusive_ptr<Future> runHook(c10d::GradBucket& bucket) override {
      return state_->run(bucket);
    }
  };
  Impl* const impl = hook->impl_.get();
  reducer.register_comm_hook(
      std::make_unique<Attached>(std::shared_ptr<Impl>(std::move(hook), impl)));
}

}  // namespace byzccl::torch
