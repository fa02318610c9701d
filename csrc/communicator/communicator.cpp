// SPDX-License-Identifier: MIT
// The caller's side of a communicator: it checks arguments, submits the work, and returns. A usage
// error is thrown immediately and also sent to the other ranks, so that they do not wait for this
// one.

#include <algorithm>
#include <byzccl/communicator.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <map>
#include <mutex>
#include <optional>
#include <string>
#include <utility>

#include "csrc/communicator/arguments.hpp"
#include "csrc/communicator/device_of.hpp"
#include "csrc/communicator/executor.hpp"
#include "csrc/path/resolve.hpp"
#include "csrc/rule/table.hpp"

namespace byzccl {

using collective::Bucket;
using collective::Call;
using collective::MessageKind;

namespace {

/// The longest interval between two polls of whether the device has finished.
constexpr std::chrono::microseconds kMaxPollInterval{1000};

std::shared_ptr<Executor> make_executor(std::shared_ptr<Transport> transport,
                                        const CommunicatorOptions& options) {
  std::shared_ptr<Device> device = device_of(*transport);
  Path path = resolve(options, {transport->size(), device->enqueues(), transport->has_sum()});
  path.job_ranks.check_size(transport->size());
  switch (path.executor) {
    case ExecutorKind::kPlanned:
      return make_planned_executor(std::move(transport), std::move(device), std::move(path));
    case ExecutorKind::kQueued:
      break;
  }
  return make_queued_executor(std::move(transport), std::move(device), std::move(path));
}

void check_in_flight(const Result& result) {
  const std::exception_ptr error = result.in_flight ? result.in_flight->error() : nullptr;
  if (error) std::rethrow_exception(error);
}

/// Returns the result's device work, or null if there is none. The outcome must be known.
const InFlight* in_flight_of(const PromisedResult& outcome) {
  try {
    return outcome.get().in_flight.get();
  } catch (const std::exception&) {  // wait() reports this error.
    return nullptr;
  }
}

/// Waits until the device finishes or the executor reports a failure, which it throws.
void await_end(const Result& result) {
  std::chrono::microseconds pause{20};
  while (result.in_flight && !result.in_flight->is_reached()) {
    check_in_flight(result);
    pause_for(pause);
    pause = std::min(2 * pause, kMaxPollInterval);
  }
  check_in_flight(result);
}

/// Waits for the result and passes it to `use`. It rethrows a copy of any error, so that the
/// catcher shares no exception object with the executor.
template <class Function>
auto with_result(const PromisedResult& outcome, const Function& use) {
  try {
    return use(outcome.get());
  } catch (const InvalidArgument& error) {
    throw InvalidArgument(error.what());
  } catch (const MismatchError& error) {
    throw MismatchError(error.what());
  } catch (const WrongResultError& error) {
    throw WrongResultError(error.what());
  } catch (const TransportError& error) {
    throw TransportError(error.what(), error.suspects(), error.contested());
  }
}

}  // namespace

class Pending::State {
 public:
  State(std::shared_ptr<const PromisedResult> promised, CUstream_st* of_call)
      : outcome(std::move(promised)), stream(of_call) {}

  /// Replaces the report's contents that prefetch_reports() has left, and returns the old ones.
  std::optional<collective::PendingReport> exchange_prefetched(
      std::optional<collective::PendingReport> on_host) {
    const std::lock_guard lock(mutex_);
    return std::exchange(prefetched_, std::move(on_host));
  }

  const std::shared_ptr<const PromisedResult> outcome;
  CUstream_st* const stream;

 private:
  std::mutex mutex_;
  std::optional<collective::PendingReport> prefetched_;
};

Pending::Pending(std::shared_ptr<State> state) : state_(std::move(state)) {}

void Pending::wait() { wait(state_->stream); }

void Pending::wait(CUstream_st* stream) {
  with_result(*state_->outcome, [&](const Result& result) {
    check_in_flight(result);
    // A captured event means nothing once its capture has ended.
    if (result.capture != 0 && result.device->capture() != result.capture) return;
    if (result.in_flight) result.device->caller_wait_event(result.in_flight->end(), stream);
  });
}

Report Pending::report() {
  return with_result(*state_->outcome, [&](const Result& result) {
    await_end(result);
    Report report = result.report;
    if (const auto on_host = state_->exchange_prefetched(std::nullopt)) {
      on_host->read(*make_cpu_device(), report);
    } else {
      result.pending_report.read(result.device->reader(), report);
    }
    check_in_flight(result);
    return report;
  });
}

void Pending::prefetch_reports(const std::vector<Pending>& reductions) {
  try {
    std::map<Device*, std::vector<State*>> by_device;
    for (const Pending& each : reductions) {
      const Result& result = each.state_->outcome->get();
      await_end(result);
      // Each replay of a captured call writes a new report.
      if (result.device->enqueues() && result.capture == 0)
        by_device[result.device.get()].push_back(each.state_.get());
    }
    for (const auto& [device, states] : by_device) {
      std::vector<collective::PendingReport> reports;
      reports.reserve(states.size());
      for (const State* state : states) reports.push_back(state->outcome->get().pending_report);
      collective::move_to_host(reports, device->reader());
      for (std::size_t i = 0; i < states.size(); ++i)
        states[i]->exchange_prefetched(std::move(reports[i]));
    }
  } catch (
      const std::exception&) {  // report() throws it again, for the reduction that it belongs to.
  }
}

std::shared_ptr<const std::int32_t> Pending::discard_flag() {
  return with_result(*state_->outcome, [](const Result& result) {
    const auto verdict =
        std::static_pointer_cast<const rules::ResultVerdict>(result.pending_report.verdict);
    return std::shared_ptr<const std::int32_t>(verdict, verdict ? &verdict->discards : nullptr);
  });
}

std::vector<Report> Pending::take_replay_reports() {
  if (!wait_for(std::chrono::milliseconds(0))) return {};
  return with_result(*state_->outcome, [](const Result& result) {
    check_in_flight(result);
    return result.pending_report.read_replays(result.report);
  });
}

std::vector<double> Pending::own_weights() {
  return with_result(*state_->outcome, [](const Result& result) {
    await_end(result);
    return result.pending_report.read_own_weights(result.device->reader());
  });
}

bool Pending::wait_for(std::chrono::milliseconds time) const {
  // A longer time could overflow the clock.
  constexpr std::chrono::milliseconds kYear = std::chrono::hours(24 * 366);
  return state_->outcome->wait_for(std::min(time, kYear));
}

bool Pending::done() const {
  if (!wait_for(std::chrono::milliseconds(0))) return false;
  const InFlight* const in_flight = in_flight_of(*state_->outcome);
  return in_flight == nullptr || in_flight->failed() || in_flight->is_reached();
}

bool Pending::in_use() const {
  if (!wait_for(std::chrono::milliseconds(0))) return true;
  const InFlight* const in_flight = in_flight_of(*state_->outcome);
  return in_flight != nullptr && in_flight->in_use();
}

class Exchange::State {
 public:
  State(std::shared_ptr<Executor> executor, Call call, Ballot ballot)
      : executor_(std::move(executor)),
        request_(std::make_shared<Request>(executor_->path(), std::move(call), std::move(ballot))) {
    executor_->open();
    open_ = true;
  }

  /// If the exchange is dropped before finish(), the other ranks are notified so they do not wait.
  ~State() {
    if (!open_) return;
    try {
      refuse(MessageKind::kFinish, {}, "the exchange was dropped before finish()");
    } catch (const std::exception&) {  // Out of memory: the other ranks will time out.
    }
  }
  State(const State&) = delete;
  State& operator=(const State&) = delete;

  /// @param usage_error   a usage error that the caller found, or ""
  /// @param finishes  whether finish() is included, in the same message
  void add(Bucket bucket, std::string usage_error, bool finishes, OnResult on_result = nullptr) {
    check_open();
    if (!row_of(request_->call.rule.kind).needs_previous) bucket.previous = nullptr;
    if (usage_error.empty()) usage_error = find_bucket_error(bucket);
    if (usage_error.empty() && !finishes)
      usage_error = find_layout_error(request_->ballot.layout, adds_++, bucket);
    if (usage_error.empty() && executor_->device().enqueues())
      usage_error = find_misaligned(bucket);
    capture_ = executor_->device().capture_of(executor_->stream());
    if (usage_error.empty()) usage_error = find_path_refusal();
    if (!usage_error.empty()) {
      refuse(MessageKind::kAdd, bucket, usage_error);
      throw InvalidArgument(usage_error);
    }
    dtype_ = bucket.dtype;
    auto ready = executor_->device().record_caller_event(executor_->stream());
    open_ = !finishes;
    executor_->submit({request_,
                       MessageKind::kAdd,
                       bucket,
                       {},
                       finishes,
                       std::move(ready),
                       *capture_,
                       std::move(on_result)});
  }

  Pending add_and_finish(const Bucket& bucket, std::string usage_error) {
    Pending result = pending();
    add(bucket, std::move(usage_error), true);
    return result;
  }

  Pending finish() {
    check_open();
    if (const std::size_t buckets = request_->ballot.layout.size(); adds_ < buckets) {
      const std::string error = concat("the layout has ", buckets, " buckets, got ", adds_);
      refuse(error);
      throw InvalidArgument(error);
    }
    open_ = false;
    Pending result = pending();
    executor_->submit({.request = request_, .bucket = {.dtype = dtype_}, .capture = capture()});
    return result;
  }

  void refuse(const std::string& usage_error) {
    check_open();
    refuse(MessageKind::kFinish, {.dtype = dtype_}, usage_error);
  }

 private:
  Pending pending() {
    return Pending(std::make_shared<Pending::State>(request_->outcome, executor_->stream()));
  }

  std::uint64_t capture() const {
    return capture_ ? *capture_ : executor_->device().capture_of(executor_->stream());
  }

  std::string find_path_refusal() const {
    const Vote& vote = request_->ballot.vote;
    const bool abstains = !vote.participates && !vote.weight && !request_->always_votes;
    return find_refusal(executor_->path(),
                        {.abstains_unannounced = abstains, .is_captured = capture_ != 0});
  }

  void check_open() const {
    BYZCCL_CHECK(open_, "the exchange is over: it was finished, or an error ended it");
  }

  void refuse(MessageKind message, Bucket bucket, const std::string& usage_error) {
    open_ = false;
    // A header cannot carry an invalid dtype.
    if (bucket.dtype > DType::kFloat64) bucket.dtype = dtype_;
    executor_->submit({request_, message, bucket, usage_error, false, nullptr, capture()});
  }

  const std::shared_ptr<Executor> executor_;
  const std::shared_ptr<Request> request_;
  bool open_ = false;
  std::size_t adds_ = 0;
  std::optional<std::uint64_t> capture_;  // that of the latest bucket
  DType dtype_ = DType::kFloat32;         // the dtype of the latest bucket
};

Exchange::Exchange(std::shared_ptr<State> state) : state_(std::move(state)) {}
void Exchange::add(void* x, std::int64_t d, DType dtype, const void* previous) {
  add_with_callback(x, d, dtype, previous, nullptr);
}
void Exchange::add_with_callback(void* x, std::int64_t d, DType dtype, const void* previous,
                                 OnResult on_result) {
  state_->add({x, x, d, dtype, previous}, "", false, std::move(on_result));
}
Pending Exchange::finish() { return state_->finish(); }
void Exchange::refuse(std::string_view mistake) {
  // A task without a reason would not count as a refusal.
  state_->refuse(std::string(mistake.empty() ? "no reason was given" : mistake));
}

void check_algorithm(const Rule& rule, int n, Algorithm algorithm) {
  // Such a rule suits no algorithm, but only a call refuses it.
  if (plan(rule, n).needs_own) return;
  check({.algorithm = algorithm, .voters = n}, {.rule = &rule});
}

class Communicator::Impl {
 public:
  Impl(std::shared_ptr<Transport> transport, const CommunicatorOptions& options)
      : executor(make_executor(std::move(transport), options)) {}

  std::shared_ptr<Exchange::State> begin(const Rule& rule, Operation operation, int root,
                                         Ballot ballot = {}) const {
    check(executor->path(), {.operation = operation, .root = root});
    Algorithm algorithm = executor->path().algorithm;
    if (ballot.exact && algorithm == Algorithm::kSketched) algorithm = Algorithm::kSharded;
    if (executor->path().has_subgroups()) abstain_if_ignored(ballot);
    Call call{rule, to_text(rule), operation, root, algorithm, ballot.enforce};
    return std::make_shared<Exchange::State>(executor, std::move(call), std::move(ballot));
  }

  /// A header cannot list so many voters. An invalid number stays, so that the call is refused.
  void abstain_if_ignored(Ballot& ballot) const {
    const Path& path = executor->path();
    const int own = executor->transport().rank() / path.ranks_per_vector();
    if (std::ranges::contains(ballot.ignored, own)) ballot.vote.participates = false;
    std::erase_if(ballot.ignored, [&](int voter) { return voter >= 0 && voter < path.voters; });
  }

  const std::shared_ptr<Executor> executor;
};

// NOLINTNEXTLINE(performance-unnecessary-value-param): the signature is released.
Communicator::Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options) {
  BYZCCL_CHECK(transport != nullptr, "a communicator needs a transport");
  impl_ = std::make_shared<Impl>(std::move(transport), options);
}

Communicator::~Communicator() { impl_->executor->stop(); }

int Communicator::rank() const { return impl_->executor->transport().rank(); }
int Communicator::size() const { return impl_->executor->transport().size(); }
Algorithm Communicator::algorithm() const { return impl_->executor->path().algorithm; }

Pending Communicator::all_reduce(void* x, std::int64_t d, DType dtype, const Rule& rule,
                                 const void* previous, const Ballot& ballot) {
  const auto state = impl_->begin(rule, Operation::kAllReduce, 0, ballot);
  return state->add_and_finish({x, x, d, dtype, previous}, "");
}

Pending Communicator::reduce(void* x, std::int64_t d, DType dtype, const Rule& rule, int root) {
  const auto state = impl_->begin(rule, Operation::kReduce, root);
  const bool known = root >= 0 && root < size();
  return state->add_and_finish(
      {x, x, d, dtype}, known ? "" : concat("root must be in [0, ", size(), "), got ", root));
}

Pending Communicator::reduce_scatter(const void* x, void* out, std::int64_t d, DType dtype,
                                     const Rule& rule, const Ballot& ballot) {
  const auto state = impl_->begin(rule, Operation::kReduceScatter, 0, ballot);
  const Bucket bucket{x, out, d, dtype, nullptr, ballot.discards_input};
  return state->add_and_finish(bucket, find_scatter_error(bucket, rank(), size()));
}

Pending Communicator::reduce_scatter_to_float(const void* x, float* out, std::int64_t d,
                                              DType dtype, const Rule& rule, const Ballot& ballot) {
  const auto state = impl_->begin(rule, Operation::kReduceScatter, 0, ballot);
  Bucket bucket{x, out, d, dtype, nullptr, ballot.discards_input};
  bucket.widens = (dtype == DType::kFloat16 || dtype == DType::kBFloat16) &&
                  algorithm() != Algorithm::kSketched;
  if (!bucket.widens) {
    return state->add_and_finish(
        bucket, "reduce_scatter_to_float() needs a 16-bit dtype, and `sharded` or `ring`");
  }
  return state->add_and_finish(bucket, find_scatter_error(bucket, rank(), size()));
}

Exchange Communicator::begin(const Rule& rule, const Ballot& ballot) {
  return Exchange(impl_->begin(rule, Operation::kAllReduce, 0, ballot));
}

std::shared_ptr<void> Communicator::allocate(std::size_t bytes) {
  const Executor& executor = *impl_->executor;
  return executor.device().allocate_for_peers(bytes, 2 * executor.path().timeout);
}

void Communicator::use_stream(CUstream_st* stream) { impl_->executor->use_stream(stream); }

std::int64_t Communicator::bytes_received() const { return impl_->executor->traffic().received; }
std::int64_t Communicator::bytes_sent() const { return impl_->executor->traffic().sent; }
std::int64_t Communicator::calls() const { return impl_->executor->opened(); }

void Communicator::poll() const { impl_->executor->poll(); }

void Communicator::abort(std::string_view reason) noexcept { impl_->executor->abort(reason); }

}  // namespace byzccl
