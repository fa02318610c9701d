// SPDX-License-Identifier: MIT
// ReducerHook and its helpers: a step's settings and state, and worker momentum. The part
// that the Reducer calls runs in the backward pass, so it must not throw, run Python other than
// the `tamper` callback, or block unless it keeps the launch order, makes a plan or isolates a
// gradient that is not finite. The hook's own thread waits for the reductions. Planned steps on a
// device need no such wait: they end on the calling thread, which then reads the report of the step
// before.

#include <ATen/OpMathType.h>
#include <ATen/core/grad_mode.h>
#include <ATen/ops/where.h>
#include <c10/core/Event.h>
#include <c10/core/StreamGuard.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <unistd.h>

#include <algorithm>
#include <atomic>
#include <byzccl/error.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/vote.hpp>
#include <mutex>
#include <set>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include <byzccl/in_call_order.hpp>
#include "csrc/recovery/survival.hpp"
#include "torch_ext/csrc/byzccl_reducer.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/common/backward_errors.hpp"
#include "torch_ext/csrc/common/completion_stream.hpp"
#include "torch_ext/csrc/common/in_order.hpp"
#include "torch_ext/csrc/common/rule_checks.hpp"
#include "torch_ext/csrc/ddp/bucket_gradients.hpp"
#include "torch_ext/csrc/ddp/joined_ranks.hpp"
#include "torch_ext/csrc/ddp/momentum.hpp"
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"
#include "torch_ext/csrc/ddp/previous_outputs.hpp"
#include "torch_ext/csrc/ddp/sparse_buckets.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"
#include "torch_ext/csrc/ddp/watched_step.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"
#include "torch_ext/csrc/tensor/rows.hpp"

namespace byzccl::torch {

/// A rank may stay out of any step, and the others would not know that in advance.
std::weak_ptr<Communicator> with_own_plans_only(std::weak_ptr<Communicator> communicator) {
  if (const std::shared_ptr<Communicator> open = communicator.lock()) open->forgo_plans();
  return communicator;
}

/// The rule and ballot for the next step. The class is thread-safe.
class StepChoices {
 public:
  /// The constructor and use_rule() throw InvalidArgument if the communicator needs a rule that can
  /// survive lost ranks or run on sketches, and this rule cannot.
  StepChoices(const ReducerHookOptions& options, const Communicator& communicator)
      : survives_(communicator.survival() != nullptr),
        ranks_(communicator.size()),
        options_(communicator.options()),
        widened_rule_(options.widens ? std::optional(options.rule) : std::nullopt),
        budget_(std::make_shared<StepBudget>(options.momentum > 0)) {
    ballot_.weight_cap = options.weight_cap;
    ballot_.enforce = options.enforce;
    ballot_.finds_zeros = true;
    ballot_.lowers_f = options.lowers_f;
    ballot_.checks_result = options.checks_result;
    ballot_.discards_non_finite = options.discards_non_finite;
    ballot_.ceiling = options.ceiling;
    ballot_.budget = budget_;
    ballot_.history = options.history;
    if (options.history) check_history(options_);
    use_rule(options.rule);
  }

  StepBudget& budget() const { return *budget_; }

  void use_rule(Rule rule) {
    if (survives_) check_surviving_call(rule);
    if (options_.algorithm == Algorithm::kSketched) check_ranks(rule, ranks_, options_);
    const std::lock_guard lock(mutex_);
    if (rule != rule_) check_changeable("the rule");
    ballot_.widens = rule == widened_rule_;
    rule_ = std::move(rule);
  }
  void use_vote(Vote vote) {
    const std::lock_guard lock(mutex_);
    if (vote.weight != ballot_.vote.weight) check_changeable("weights");
    if (vote.participates != ballot_.vote.participates) check_changeable("participating");
    ballot_.vote = vote;
  }
  void ignore(std::vector<int> ranks) {
    const std::lock_guard lock(mutex_);
    leave_out(ranks, faulty_);
    ignored_ = std::move(ranks);
  }
  bool exclude_faulty(int voter, std::int64_t most) {
    const std::lock_guard lock(mutex_);
    const bool is_out = std::ranges::contains(ballot_.ignored, voter);
    if (!is_out && std::ssize(ballot_.ignored) >= most) return false;
    std::set<int> faulty = faulty_;
    faulty.insert(voter);
    leave_out(ignored_, faulty);
    faulty_ = std::move(faulty);
    return true;
  }

  void include_faulty(int voter) {
    const std::lock_guard lock(mutex_);
    std::set<int> faulty = faulty_;
    faulty.erase(voter);
    leave_out(ignored_, faulty);
    faulty_ = std::move(faulty);
  }

  void mark_captured() { is_captured_ = true; }
  void check_changeable(const char* option) const {
    BYZCCL_CHECK(
        !is_captured_, option,
        " cannot change once a CUDA graph has captured a step, because replays would not follow");
  }

  /// Returns the settings for a step that begins now.
  std::pair<Rule, Ballot> now() const {
    const std::lock_guard lock(mutex_);
    return {rule_, ballot_};
  }

 private:
  void leave_out(std::vector<int> ignored, const std::set<int>& faulty) {
    for (const int voter : faulty) {
      if (!std::ranges::contains(ignored, voter)) ignored.push_back(voter);
    }
    if (!faulty.empty()) std::ranges::sort(ignored);
    if (ignored != ballot_.ignored) check_changeable("the ignored ranks");
    ballot_.ignored = std::move(ignored);
  }

  const bool survives_;
  const int ranks_;
  const CommunicatorOptions options_;
  const std::optional<Rule> widened_rule_;
  const std::shared_ptr<StepBudget> budget_;
  mutable std::mutex mutex_;
  Rule rule_;
  Ballot ballot_;
  std::vector<int> ignored_;  // by the program. The ballot has these and the faulty ones.
  std::set<int> faulty_;
  std::atomic<bool> is_captured_ = false;
};

/// One step of a Reducer.
struct ReducerStep {
  struct PendingBucket {
    c10::intrusive_ptr<c10::ivalue::Future> done;
    at::Tensor buffer;
    std::optional<PreviousOutputs::Room> room;  ///< set if the rule needs its previous output
    at::Tensor sent;   ///< the exchanged tensor: the buffer or its compressed copy
    at::Tensor given;  ///< a copy of `sent`, kept to retry after a rank is lost
    std::vector<at::Tensor> parameters = {};  ///< only in a step that looks for NaN

    /// Returns the part of each of the `parameters` in `buffer` or `sent`.
    std::vector<at::Tensor> split(const at::Tensor& flat) const {
      std::vector<std::int64_t> sizes;
      sizes.reserve(parameters.size());
      for (const at::Tensor& each :
           parameters)  // A bucket holds a complex number as two real ones.
        sizes.push_back(each.numel() * (each.is_complex() ? 2 : 1));
      return flat.split_with_sizes(sizes);
    }

    /// Sets `sent`: a copy of the buffer in `type` if that is narrower, or else the buffer itself.
    void compress(std::optional<at::ScalarType> type) {
      const at::NoGradGuard no_grad;
      sent = type && buffer.itemsize() > c10::elementSize(*type) ? buffer.to(*type) : buffer;
    }
  };

  Rule rule;
  Ballot ballot;
  std::vector<PendingBucket> buckets;
  std::int64_t parameters = 0;  ///< the number passed to the hook so far
  bool keeps_output = false;    ///< the rule needs its previous output
  bool participates = true;     ///< the rule sees this rank's gradient
  bool is_captured = false;     ///< a CUDA graph captures the step
  double scale = 1;             ///< the factor for the result, under Join
  NonFiniteGradients::Mode mode = NonFiniteGradients::Mode::kOff;
  at::Tensor aside;  ///< the result of NonFiniteGradients::set_aside()
  std::optional<Exchange> exchange;
  std::optional<Pending> pending;
  WatchedStep watched;

  std::optional<c10::Event> retained;  ///< on a device: recorded after the last retain()

  std::exception_ptr failure;   ///< the reduction's error, which fails all buckets
  std::exception_ptr tampered;  ///< the exception of `tamper`; the reduction continues

  /// Runs `part` of the step. Its error becomes the failure, unless there is one already.
  template <class Part>
  void attempt(const Part& part) {
    try {
      part();
    } catch (const std::exception&) {
      if (!failure) failure = std::current_exception();
    }
  }
  /// Whether the buckets wait for the ranks' vote on the gradients that are not finite.
  bool isolates() const { return mode == NonFiniteGradients::Mode::kIsolate; }
  /// Returns each parameter's part of that tensor of its bucket.
  std::vector<at::Tensor> split(at::Tensor PendingBucket::*flat) const {
    std::vector<at::Tensor> all;
    for (const PendingBucket& bucket : buckets) {
      const std::vector<at::Tensor> parts = bucket.split(bucket.*flat);
      all.insert(all.end(), parts.begin(), parts.end());
    }
    return all;
  }
  /// Copies the bucket's input for reduce_again(), on the stream of the backward pass.
  void retain(PendingBucket& bucket) {
    bucket.given = bucket.sent.clone();
    const at::Device device = bucket.given.device();
    if (device.is_cpu()) return;
    if (!retained) retained.emplace(device.type());
    retained->record(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
  }
  /// The number of communicator calls in each attempt at the step.
  int calls() const { return watched.measuring ? 2 : 1; }
  /// Repeats the reduction among the surviving ranks, with copies of the same gradients. It also
  /// repeats the measurement, because this is the first attempt for ranks that were a step behind.
  void reduce_again(Communicator& communicator) {
    watched.measured.reset();
    if (retained) {  // this thread has a stream of its own
      const at::Device device = communicator.device();
      retained->block(c10::impl::VirtualGuardImpl(device.type()).getStream(device));
    }
    std::exception_ptr error;
    try {
      Exchange retry = communicator.begin(rule, ballot);
      for (PendingBucket& bucket : buckets) {
        bucket.sent = bucket.given.clone();  // the failed exchange may still use the old tensor
        retry.add(bucket.sent, bucket.room ? bucket.room->previous() : std::nullopt);
      }
      pending = retry.finish();
    } catch (const std::exception&) {
      error = std::current_exception();
    }
    watched.finish(communicator, ballot);
    if (error) std::rethrow_exception(error);
  }
  /// Waits for the reduction and for the measurement, if there is one.
  void wait() {
    pending->wait();
    if (watched.measured) watched.measured->wait();
  }
  /// Copies the aggregates back to the buckets' buffers.
  void decompress() const {
    const at::NoGradGuard no_grad;
    for (const PendingBucket& bucket : buckets) {
      if (!bucket.sent.is_same(bucket.buffer)) bucket.buffer.copy_(bucket.sent);
    }
  }
  /// It comes last, so that the rule's state keeps the scale of the gradients.
  void rescale() const {
    if (scale == 1) return;
    const at::NoGradGuard no_grad;
    for (const PendingBucket& bucket : buckets) bucket.buffer.mul_(scale);
  }
  /// Stores the outputs for the next step, if the rule needs them.
  void keep_outputs(PreviousOutputs& outputs) const {
    for (const PendingBucket& bucket : buckets) {
      if (bucket.room) outputs.keep(bucket.buffer, *bucket.room);
    }
  }
  /// Like keep_outputs(), without the report: the device skips a discarded result, and a bucket
  /// that is all NaN, as the result of a failed step is.
  void keep_valid_outputs(PreviousOutputs& outputs) const {
    const at::NoGradGuard no_grad;
    for (const PendingBucket& bucket : buckets) {
      if (!bucket.room || !pending) continue;
      at::Tensor kept = bucket.room->flat;
      const at::Tensor skips = bucket.sent.isnan().all(), discarded = pending->discard_flag();
      at::where_out(kept, discarded.defined() ? skips.logical_or(discarded) : skips, kept,
                    bucket.sent);
      outputs.keep(kept, *bucket.room);
    }
  }
  /// Completes the remaining futures with their buffers, or with the failure.
  void end() {
    for (PendingBucket& bucket : buckets) {
      if (bucket.done->completed()) continue;
      if (failure) {
        bucket.done->setErrorIfNeeded(for_torch(failure));
      } else {
        bucket.done->markCompleted(bucket.buffer);
      }
    }
  }
};

/// The buckets of the last complete step. The Reducer cannot be asked for them, because it holds
/// its mutex while it calls the hook. But it allocates new buffers whenever it rebuilds its
/// buckets. The layout stays unknown if the first bucket is sparse or is allocated lazily.
class LastLayout {
 public:
  void record(const ReducerStep& step) {
    first_buffer_.emplace(step.buckets.front().buffer.getIntrusivePtr());
    shapes_.clear();
    for (const ReducerStep::PendingBucket& bucket : step.buckets) {
      shapes_.push_back({bucket.sent.numel(), dtype_of(bucket.sent.scalar_type())});
    }
  }
  /// Returns the Ballot::layout of a step that begins with this buffer; empty if it is unknown.
  std::vector<BucketShape> find(const at::Tensor& buffer) const {
    const bool repeats = first_buffer_ && first_buffer_->lock() == buffer.getIntrusivePtr();
    return repeats ? shapes_ : std::vector<BucketShape>();
  }

 private:
  std::optional<c10::weak_intrusive_ptr<c10::TensorImpl, c10::UndefinedTensorImpl>> first_buffer_;
  std::vector<BucketShape> shapes_;
};

namespace {

/// Replaces the bucket's gradients with their momentum; advance_momentum() has the formula.
/// `momentum` keeps it in at least float32, so that small updates are not rounded away.
void apply_momentum(const c10d::GradBucket& bucket, double beta, PreviousOutputs& momentum) {
  const at::NoGradGuard no_grad;
  const at::Tensor& gradient = bucket.getBuffer();
  const at::ScalarType type = at::toOpMathType(gradient.scalar_type());
  const PreviousOutputs::Room last = momentum.recall(bucket, type);
  const at::Tensor sent = gradient.to(type);
  // The momentum starts from the first finite gradient, and not from zeros after an overflow.
  if (!last.known && !at::isfinite(sent).all().item<bool>()) return;
  momentum.keep(advance_momentum(last.flat, sent, beta, !last.known), last);
  if (!sent.is_same(gradient)) gradient.copy_(sent);
}

}  // namespace

using c10::ivalue::Future;

class ReducerHook::Impl {
 public:
  Impl(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
       ReducerHookOptions options)
      : maker_(getpid()),
        tracks_unused_(reducer.get_local_used_map_on_device().defined()),
        communicator_(std::move(communicator)),
        may_skip_(options.buckets_may_be_skipped),
        keeps_launch_order_(options.keeps_launch_order),
        tamper_(std::move(options.tamper)),
        compress_(options.compress),
        beta_(options.momentum),
        isolating_rule_(options.isolates_non_finite ? std::optional(options.rule) : std::nullopt),
        outputs_(options.parameters),
        momentum_(options.parameters),
        choices_(options, *open()),
        survival_(open()->survival()),
        device_(open()->device()),
        stream_(completion_stream(device_)),
        is_planned_(device_.is_cuda() && launches_from_caller(open()->options(), open()->size())),
        parts_(open()->options().parts),
        voter_(subgroups().place_of(voter_in_job())),
        reads_late_(device_.is_cuda() && !survival_),
        watching_(tamper_ || options.momentum != 0),
        statistics_(subgroups().size_of(subgroups().subgroup_of(voter_in_job())),
                    StepStatistics::Selections::kOnePerStep),
        thread_([this](ReducerStep step) { complete(std::move(step)); },
                [this] { return std::make_shared<c10::OptionalStreamGuard>(stream_); }) {
    BYZCCL_CHECK(!compress_ || compress_ == at::kHalf || compress_ == at::kBFloat16,
                 "gradients can be compressed to float16 or bfloat16, not to ",
                 c10::toString(*compress_));
    BYZCCL_CHECK(beta_ >= 0 && beta_ < 1, "momentum must be in [0, 1), got ", beta_);
  }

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
    if (step_.buckets.empty()) begin(bucket);
    step_.buckets.push_back({done, bucket.getBuffer(), {}, {}, {}});
    add(bucket, step_.buckets.back());
    step_.parameters += static_cast<std::int64_t>(bucket.getParameters().size());
    if (step_.parameters == managed_) finish();
    return done;
  }

  /// Returns ask(statistics). If a step's report cannot be read, that step has failed after the
  /// backward pass: the error is recorded and `ask` is retried.
  template <class Ask>
  auto read(const Ask& ask) {
    while (true) {
      try {
        return ask(statistics_);
      } catch (const std::exception&) {
        const std::lock_guard lock(mutex_);
        if (!error_) error_ = std::current_exception();
      }
    }
  }

 private:
  friend class ReducerHook;
  friend void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer);

  std::shared_ptr<Communicator> open() const {
    auto communicator = communicator_.lock();
    if (!communicator) throw Error("the communicator is closed");
    return communicator;
  }

  SubgroupLayout subgroups() const { return subgroups_of(open()->options(), open()->size()); }
  int voter_in_job() const { return open()->rank() / open()->options().ranks_per_voter / parts_; }

  /// Returns whether a CUDA graph captures the step. @throws InvalidArgument if it cannot
  bool check_capture() {
    if (!is_capturing(device_)) return false;
    std::string reason = find_capture_refusal(open()->options(), open()->size());
    if (reason.empty() && (tamper_ || watching_.ever_measures())) {
      reason = describe_host_work(tamper_ ? "tamper" : "measure_every");
    }
    if (reason.empty()) return true;
    // Planned ranks do not wait for each other in a capture.
    if (!is_planned_) open()->refuse(reason);
    throw InvalidArgument(reason);
  }

  void begin(const c10d::GradBucket& first) {
    JoinedRanks joined;
    {
      const std::lock_guard lock(mutex_);
      error_ = nullptr;
      std::swap(joined, joined_);
    }
    std::tie(step_.rule, step_.ballot) = choices_.now();
    const bool may_isolate = step_.rule == isolating_rule_;
    if (const auto communicator = joined.has_any_joined ? communicator_.lock() : nullptr)
      step_.scale = leave_out_joined(joined, *communicator, is_planned_, step_.rule, step_.ballot);
    // A header shows at once that a rank has died, whereas NCCL may wait for the whole timeout.
    if (!survival_ || device_.is_cpu()) step_.ballot.layout = layout_.find(first.getBuffer());
    choices_.budget().begin_step();
    step_.keeps_output = row_of(step_.rule.kind).needs_previous;
    step_.watched = watching_.begin(begun_++, reads_late_);
    // The fault may lie in another rank's part, so this rank cannot name the parameter.
    if (parts_ > 1) step_.watched.own.reset();
    step_.participates = step_.ballot.vote.counts();
    try {
      step_.is_captured = check_capture();
      // The next replay would overwrite the parameters' norms before the host has read them.
      if (step_.is_captured) step_.watched.own.reset();
      step_.mode =
          non_finite_.begin_step(statistics_, *open(), step_.rule, step_.ballot, may_isolate);
      if (!step_.isolates()) step_.exchange = open()->begin(step_.rule, step_.ballot);
    } catch (const std::exception&) {
      step_.failure = std::current_exception();
      if (is_planned_) step_.watched = {};  // A refused capture must not measure either.
    }
    if (!may_skip_) return;
    // The Reducer skips wholly unused buckets, so the backward pass may end before the hook has
    // seen every parameter.
    try {
      at_end_of_backward([this] { finish(); });
    } catch (const std::exception&) {  // outside a backward pass no bucket is skipped
    }
  }

  void add(const c10d::GradBucket& bucket, ReducerStep::PendingBucket& entry) {
    step_.attempt([&] {
      if (step_.participates && beta_ > 0) apply_momentum(bucket, beta_, momentum_);
    });
    if (tamper_) {
      try {
        tamper_(entry.buffer);
      } catch (...) {
        if (!step_.tampered) step_.tampered = std::current_exception();
      }
    }
    // Add the bucket even after a failure, because the other ranks wait for it.
    if (!step_.exchange && !step_.isolates()) return;
    const InCallOrder order(keeps_launch_order_);
    step_.attempt([&] {
      step_.watched.add(bucket, entry.done);
      entry.compress(compress_);
      if (step_.keeps_output) entry.room = outputs_.recall(bucket, entry.sent.scalar_type());
      if (step_.mode != NonFiniteGradients::Mode::kOff) entry.parameters = bucket.getParameters();
      if (step_.mode == NonFiniteGradients::Mode::kLook)
        non_finite_.look(entry.parameters, entry.split(entry.sent));
      if (!step_.isolates()) send(step_, entry, early_completion(entry));
    });
  }

  void send(ReducerStep& step, ReducerStep::PendingBucket& entry, OnResult on_result) const {
    if (survival_) step.retain(entry);  // last, so that a retry is ordered after all work so far
    step.exchange->add_with_callback(entry.sent, entry.room ? entry.room->previous() : std::nullopt,
                                     std::move(on_result));
  }

  /// The vote covers all buckets, and no other call can run during an exchange.
  void isolate_and_send(ReducerStep& step) {
    std::vector<at::Tensor> parameters;
    for (const ReducerStep::PendingBucket& entry : step.buckets) {
      if (entry.parameters.empty()) return open()->refuse("a bucket could not be prepared");
      parameters.insert(parameters.end(), entry.parameters.begin(), entry.parameters.end());
    }
    step.aside = non_finite_.set_aside(*open(), step.ballot, parameters,
                                       step.split(&ReducerStep::PendingBucket::sent));
    step.exchange = open()->begin(step.rule, step.ballot);
    for (ReducerStep::PendingBucket& entry : step.buckets)
      step.attempt([&] { send(step, entry, nullptr); });
  }

  /// Returns the function that completes a bucket before its step ends, so that the Reducer copies
  /// the result while later buckets are in flight. That overwrites this rank's own gradient, so it
  /// is left out where the watch may still search the bucket for a fault. A step's last bucket
  /// never completes early, and so the Reducer still gets any error.
  OnResult early_completion(const ReducerStep::PendingBucket& entry) const {
    // For an unused parameter, the Reducer would wait for its own all-reduce without our timeout.
    if (tracks_unused_ || step_.scale != 1) return nullptr;
    if (survival_ || step_.watched.measuring || !entry.sent.is_same(entry.buffer)) return nullptr;
    return [done = entry.done, buffer = entry.buffer, is_watched = step_.watched.own.has_value(),
            threshold = step_.watched.threshold, row = voter_](const Report& report) {
      if (is_watched && is_outlier(report, row, threshold)) return;
      try {
        done->markCompleted(buffer);
      } catch (const c10::Error&) {  // A usage error in a later bucket has already failed the step.
      }
    };
  }

  /// Ends the current step's exchange. Does nothing if no bucket is pending.
  void finish() {
    if (step_.buckets.empty()) return;
    ReducerStep step = std::exchange(step_, {});
    const InCallOrder order(keeps_launch_order_);
    if (step.isolates()) step.attempt([&] { isolate_and_send(step); });
    step.attempt([&] {
      if (step.exchange) step.pending = step.exchange->finish();
      if (!step.failure && !may_skip_) layout_.record(step);
    });
    step.attempt([&] { step.watched.finish(*open(), step.ballot); });
    if (step.tampered && !throw_after_backward(step.tampered)) step.failure = step.tampered;
    if (!is_planned_) return thread_.push(std::move(step));
    // A failed future joins no stream, and a capture cannot end before all are joined.
    const c10::OptionalStreamGuard guard(step.failure ? std::nullopt : stream_);
    complete(std::move(step));
  }

  /// The error and the report are recorded before the last bucket completes.
  void complete(ReducerStep step) {
    step.attempt([&] {
      if (!step.pending) return;
      settle(step);
      step.rescale();
    });
    // The error of `tamper` takes precedence, because it happened first.
    if (step.failure && step.tampered) step.failure = step.tampered;
    {
      const std::lock_guard lock(mutex_);
      error_ = step.tampered ? step.tampered : step.failure;
    }
    step.end();
  }

  /// Waits for the reduction and records its report. It blocks on the device only if the step must
  /// survive lost ranks.
  void settle(ReducerStep& step) {
    std::optional<StepReport> step_report;
    if (survival_) {
      survival_->settle(step.rule, step.calls(), [&](bool again) {
        if (again) step.reduce_again(*open());
        Report report = step.pending->await_result();
        step.decompress();
        step_report = step.watched.read(std::move(report), voter_, outputs_);
      });
    } else {
      step.wait();
      step.decompress();
    }
    if (step.aside.defined())
      non_finite_.restore(step.aside, step.split(&ReducerStep::PendingBucket::buffer));
    if (step.is_captured) {
      if (step.failure) return;
      choices_.mark_captured();
      statistics_.follow_replays(open());
    }
    if (!step_report) {
      auto describe = [this, watched = std::move(step.watched)](Report report) mutable {
        return watched.read(std::move(report), voter_, outputs_);
      };
      if (reads_late_ || step.is_captured) {
        step.keep_valid_outputs(outputs_);
        return statistics_.add_unread({*step.pending, std::move(describe)});
      }
      step_report = describe(step.pending->report());
    }
    // Keep the outputs even if `tamper` threw on this rank, because all other ranks keep theirs.
    const Report& report = step_report->report;
    if (!report.failed && !report.check.discarded) step.keep_outputs(outputs_);
    statistics_.add(std::move(*step_report));
  }

  const pid_t maker_;
  std::int64_t managed_ = 0;  // attach() sets it.
  const bool tracks_unused_;  // The Reducer finds unused parameters, or has a static graph.
  const std::weak_ptr<Communicator> communicator_;
  const bool may_skip_;
  const bool keeps_launch_order_;
  const std::function<void(const at::Tensor&)> tamper_;
  const std::optional<at::ScalarType> compress_;
  const double beta_;  // This is the momentum factor; 0 turns momentum off.
  const std::optional<Rule> isolating_rule_;
  NonFiniteGradients non_finite_{/*sees_sums=*/true};
  PreviousOutputs outputs_;
  PreviousOutputs momentum_;
  StepChoices choices_;
  const std::shared_ptr<recovery::Survival> survival_;  // null: a lost rank fails the step
  const at::Device device_;
  const std::optional<c10::Stream> stream_;
  const bool is_planned_;
  const int parts_;
  const int voter_;  // this rank's row in a report
  std::atomic<bool> reads_late_;
  Watching watching_;
  bool is_monitored_ = false;
  std::atomic<std::int64_t> begun_ = 0;
  StepStatistics statistics_;

  mutable std::mutex mutex_;  // guards `error_` and `joined_`
  std::exception_ptr error_;
  JoinedRanks joined_;
  ReducerStep step_;             // used only by the backward pass
  LastLayout layout_;            // likewise
  InOrder<ReducerStep> thread_;  // last, so that it ends before the members that it uses
};

ReducerHook::ReducerHook(const c10d::Reducer& reducer, std::weak_ptr<Communicator> communicator,
                         ReducerHookOptions options)
    : impl_(std::make_unique<Impl>(reducer, with_own_plans_only(std::move(communicator)),
                                   std::move(options))) {}

ReducerHook::~ReducerHook() = default;

void ReducerHook::use_rule(Rule rule) { impl_->choices_.use_rule(std::move(rule)); }
void ReducerHook::use_vote(Vote vote) { impl_->choices_.use_vote(vote); }
void ReducerHook::ignore(std::vector<int> ranks) { impl_->choices_.ignore(std::move(ranks)); }

void ReducerHook::leave_out_once(JoinedRanks ranks) {
  const std::lock_guard lock(impl_->mutex_);
  impl_->joined_ = std::move(ranks);
}

bool ReducerHook::exclude_faulty(int voter, std::int64_t most) {
  return impl_->choices_.exclude_faulty(voter, most);
}
void ReducerHook::include_faulty(int voter) { impl_->choices_.include_faulty(voter); }
std::vector<int> ReducerHook::ignored() const { return impl_->choices_.now().second.ignored; }
Rule ReducerHook::rule() const { return impl_->choices_.now().first; }
std::int64_t ReducerHook::begun() const { return impl_->begun_; }

std::exception_ptr ReducerHook::error() const {
  const std::lock_guard lock(impl_->mutex_);
  return impl_->error_ ? impl_->error_ : impl_->statistics_.late_error();
}

std::optional<Report> ReducerHook::report() {
  const auto last = impl_->read([](StepStatistics& statistics) { return statistics.last(); });
  return last ? std::optional(last->report) : std::nullopt;
}

StepCounts ReducerHook::counts() {
  return impl_->read([](StepStatistics& statistics) { return statistics.counts(); });
}

StepCounts ReducerHook::counts_so_far() const { return impl_->statistics_.counts_so_far(); }

void ReducerHook::watch(bool on) {
  impl_->watching_.watch(on || impl_->is_monitored_);
  impl_->statistics_.watch(on);
}

std::vector<std::shared_ptr<StepReport>> ReducerHook::steps(std::int64_t first, bool all) {
  return impl_->read([=](StepStatistics& statistics) { return statistics.steps(first, all); });
}

void ReducerHook::measure(std::int64_t every, Rule rule) {
  BYZCCL_CHECK(every >= 0, "every must not be negative, got ", every);
  if (every > 0) impl_->choices_.check_changeable("measure_every");
  impl_->watching_.measure(every, std::move(rule), impl_->begun_);
}

NamedTensors ReducerHook::previous_outputs() const { return impl_->outputs_.state(); }

NamedTensors ReducerHook::momentum() const { return impl_->momentum_.state(); }

StepBudget& ReducerHook::budget() { return impl_->choices_.budget(); }

std::shared_ptr<HistoryFilter> ReducerHook::history() const {
  return impl_->choices_.now().second.history;
}

void ReducerHook::load(StepCounts counts, const NamedTensors& previous_outputs,
                       const NamedTensors& momentum) {
  impl_->outputs_.check(previous_outputs);
  impl_->outputs_.check(momentum);
  impl_->statistics_.load(std::move(counts));  // first, because it waits for replays
  impl_->outputs_.load(previous_outputs);
  if (impl_->beta_ > 0) impl_->momentum_.load(momentum);
}

NonFiniteGradients& ReducerHook::non_finite_gradients() { return impl_->non_finite_; }

void ReducerHook::keep_steps_for_monitor() {
  impl_->is_monitored_ = true;
  impl_->watching_.watch(true);
  impl_->statistics_.keep_steps_for_monitor();
}

std::pair<std::vector<std::shared_ptr<StepReport>>, std::int64_t>
ReducerHook::take_steps_for_monitor(bool all) {
  return impl_->read(
      [=](StepStatistics& statistics) { return statistics.take_steps_for_monitor(all); });
}

void ReducerHook::read_reports_late(bool late) { impl_->reads_late_ = late; }
std::size_t ReducerHook::unread() const { return impl_->statistics_.unread(); }

void attach(std::shared_ptr<ReducerHook> hook, c10d::Reducer& reducer) {
  using Impl = ReducerHook::Impl;
  /// The object that the Reducer owns. It shares the hook with callers that read reports.
  class Attached : public c10d::CppCommHookInterface<std::shared_ptr<Impl>> {
   public:
    using CppCommHookInterface::CppCommHookInterface;
    c10::intrusive_ptr<Future> runHook(c10d::GradBucket& bucket) override {
      return reduce_as_dense(bucket, [&](c10d::GradBucket& dense) { return state_->run(dense); });
    }
  };
  Impl* const impl = hook->impl_.get();
  impl->managed_ = std::ssize(reduced_parameters(reducer));
  reducer.register_comm_hook(
      std::make_unique<Attached>(std::shared_ptr<Impl>(std::move(hook), impl)));
}

}  // namespace byzccl::torch
