// SPDX-License-Identifier: MIT
// The caller's side of a communicator: it checks arguments, queues the work, and returns. A usage
// error is thrown immediately and also sent to the other ranks, so that they do not wait for this
// one.

#include <algorithm>
#include <byzccl/communicator.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <type_traits>
#include <utility>

#include "csrc/communicator/arguments.hpp"
#include "csrc/communicator/worker.hpp"
#include "csrc/rule/table.hpp"

namespace byzccl {

using collective::Bucket;
using collective::Call;
using collective::MessageKind;
using collective::Operation;

namespace {

/// The longest interval between two polls of whether the device has finished.
constexpr std::chrono::microseconds kLongestPause{1000};

}  // namespace

class Pending::State {
 public:
  State(std::shared_ptr<const PromisedResult> outcome, CUstream_st* stream)
      : outcome_(std::move(outcome)), stream_(stream) {}

  CUstream_st* stream() const { return stream_; }

  void wait(CUstream_st* stream) const {
    raise([&] {
      const Result& result = outcome_->get();
      check(result);
      // A captured event means nothing once its capture has ended.
      if (result.capture != 0 && result.device->capture() != result.capture) return;
      if (result.in_flight) result.device->caller_wait_event(result.in_flight->end(), stream);
    });
  }

  Report report() const {
    return raise([&] {
      const Result& result = outcome_->get();
      await_end(result);
      Report report = result.report;
      result.pending_report.read(result.device->reader(), report);
      check(result);
      return report;
    });
  }

  std::vector<Report> take_replay_reports() const {
    if (!wait_for(std::chrono::milliseconds(0))) return {};
    return raise([&] {
      const Result& result = outcome_->get();
      check(result);
      return result.pending_report.read_replays(result.report);
    });
  }

  bool wait_for(std::chrono::milliseconds time) const {
    constexpr std::chrono::milliseconds kYear = std::chrono::hours(24 * 366);
    return outcome_->wait_for(std::min(time, kYear));  // A longer time could overflow the clock.
  }

  bool done() const {
    if (!wait_for(std::chrono::milliseconds(0))) return false;
    const InFlight* const in_flight = in_flight_now();
    return in_flight == nullptr || in_flight->failed() || in_flight->is_reached();
  }

  bool in_use() const {
    if (!wait_for(std::chrono::milliseconds(0))) return true;
    const InFlight* const in_flight = in_flight_now();
    return in_flight != nullptr && in_flight->in_use();
  }

 private:
  static void check(const Result& result) {
    const std::exception_ptr error = result.in_flight ? result.in_flight->error() : nullptr;
    if (error) std::rethrow_exception(error);
  }

  /// Returns the result's device work, or null if there is none. The outcome must be known.
  const InFlight* in_flight_now() const {
    try {
      return outcome_->get().in_flight.get();
    } catch (const std::exception&) {  // wait() reports this error.
      return nullptr;
    }
  }

  /// Waits until the device finishes or the worker reports a failure. @throws as check()
  static void await_end(const Result& result) {
    std::chrono::microseconds pause{20};
    while (result.in_flight && !result.in_flight->is_reached()) {
      check(result);
      pause_for(pause);
      pause = std::min(2 * pause, kLongestPause);
    }
    check(result);
  }

  /// Runs `call` and rethrows a copy of its error, so that the catcher shares no exception object
  /// with the worker.
  template <class Call>
  static std::invoke_result_t<Call> raise(const Call& call) {
    try {
      return call();
    } catch (const InvalidArgument& error) {
      throw InvalidArgument(error.what());
    } catch (const MismatchError& error) {
      throw MismatchError(error.what());
    } catch (const TransportError& error) {
      throw TransportError(error.what(), error.suspects(), error.contested());
    }
  }

  const std::shared_ptr<const PromisedResult> outcome_;
  CUstream_st* const stream_;
};

class Exchange::State {
 public:
  State(std::shared_ptr<Worker> worker, Call call, Ballot ballot)
      : worker_(std::move(worker)),
        request_(std::make_shared<Request>(std::move(call), std::move(ballot))) {
    request_->always_votes = worker_->always_votes(*request_);
    worker_->open();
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

  /// @param mistake   a usage error that the caller found, or ""
  /// @param finishes  whether finish() is included, in the same message
  void add(Bucket bucket, std::string mistake = "", bool finishes = false) {
    check_open();
    if (!row_of(request_->call.rule.kind).needs_previous) bucket.previous = nullptr;
    if (mistake.empty()) mistake = find_mistake(bucket);
    if (mistake.empty() && worker_->device().enqueues()) mistake = find_misaligned(bucket);
    capture_ = worker_->device().capture_of(worker_->stream());
    if (mistake.empty()) mistake = find_plan_mistake();
    if (!mistake.empty()) {
      refuse(MessageKind::kAdd, bucket, mistake);
      throw InvalidArgument(mistake);
    }
    dtype_ = bucket.dtype;
    auto ready = worker_->device().record_caller_event(worker_->stream());
    open_ = !finishes;
    worker_->enqueue(
        {request_, MessageKind::kAdd, bucket, {}, finishes, std::move(ready), *capture_});
  }

  Pending add_and_finish(const Bucket& bucket, std::string mistake) {
    Pending result = pending();
    add(bucket, std::move(mistake), true);
    return result;
  }

  Pending finish() {
    check_open();
    open_ = false;
    Pending result = pending();
    worker_->enqueue({.request = request_, .bucket = {.dtype = dtype_}, .capture = capture()});
    return result;
  }

  void refuse(const std::string& mistake) {
    check_open();
    refuse(MessageKind::kFinish, {.dtype = dtype_}, mistake);
  }

 private:
  Pending pending() {
    return Pending(std::make_shared<Pending::State>(request_->outcome, worker_->stream()));
  }

  std::uint64_t capture() const {
    return capture_ ? *capture_ : worker_->device().capture_of(worker_->stream());
  }

  std::string find_plan_mistake() const {
    if (!worker_->options().planned) {
      return capture_ == 0 ? "" : "a CUDA graph can capture a call only with the option planned";
    }
    const Vote& vote = request_->ballot.vote;
    if (vote.participates || vote.weight || request_->always_votes) return "";
    if (!worker_->device().enqueues()) return "";
    return "with the option planned, a GPU can stay out of a reduction only if all ranks give "
           "weights, because the others launch without asking";
  }

  void check_open() const {
    BYZCCL_CHECK(open_, "the exchange is over: it was finished, or a mistake ended it");
  }

  void refuse(MessageKind message, Bucket bucket, const std::string& mistake) {
    open_ = false;
    // A header cannot carry an invalid dtype.
    if (bucket.dtype > DType::kFloat64) bucket.dtype = dtype_;
    worker_->enqueue({request_, message, bucket, mistake, false, nullptr, capture()});
  }

  const std::shared_ptr<Worker> worker_;
  const std::shared_ptr<Request> request_;
  bool open_ = false;
  std::optional<std::uint64_t> capture_;  // that of the latest bucket
  DType dtype_ = DType::kFloat32;         // the dtype of the latest bucket
};

Pending::Pending(std::shared_ptr<State> state) : state_(std::move(state)) {}
void Pending::wait() { state_->wait(state_->stream()); }
void Pending::wait(CUstream_st* stream) { state_->wait(stream); }
bool Pending::wait_for(std::chrono::milliseconds time) const { return state_->wait_for(time); }
bool Pending::done() const { return state_->done(); }
bool Pending::in_use() const { return state_->in_use(); }
Report Pending::report() { return state_->report(); }
std::vector<Report> Pending::take_replay_reports() { return state_->take_replay_reports(); }

Exchange::Exchange(std::shared_ptr<State> state) : state_(std::move(state)) {}
void Exchange::add(void* x, std::int64_t d, DType dtype, const void* previous) {
  state_->add({x, x, d, dtype, previous});
}
Pending Exchange::finish() { return state_->finish(); }
void Exchange::refuse(std::string_view mistake) { state_->refuse(std::string(mistake)); }

class Communicator::Impl {
 public:
  Impl(std::shared_ptr<Transport> transport, const CommunicatorOptions& options)
      : worker(std::make_shared<Worker>(std::move(transport), options)) {}

  std::shared_ptr<Exchange::State> begin(const Rule& rule, Operation operation, int root,
                                         const Ballot& ballot = {}) const {
    BYZCCL_CHECK(operation == Operation::kAllReduce || worker->options().parts == 1,
                 "of vectors in parts there is only all_reduce, got ", to_text(operation, root));
    BYZCCL_CHECK(operation == Operation::kAllReduce || worker->options().ranks_per_voter == 1,
                 "with ranks_per_voter there is only all_reduce, got ", to_text(operation, root));
    Algorithm algorithm = worker->options().algorithm;
    if (ballot.exact && algorithm == Algorithm::kSketched) algorithm = Algorithm::kSharded;
    return std::make_shared<Exchange::State>(
        worker, Call{rule, to_text(rule), operation, root, algorithm, ballot.enforce}, ballot);
  }

  const std::shared_ptr<Worker> worker;
};

Communicator::Communicator(std::shared_ptr<Transport> transport, CommunicatorOptions options) {
  BYZCCL_CHECK(transport != nullptr, "a communicator needs a transport");
  options = check_options(std::move(options), transport->size());
  impl_ = std::make_shared<Impl>(std::move(transport), std::move(options));
}

Communicator::~Communicator() { impl_->worker->stop(); }

int Communicator::rank() const { return impl_->worker->transport().rank(); }
int Communicator::size() const { return impl_->worker->transport().size(); }
Algorithm Communicator::algorithm() const { return impl_->worker->options().algorithm; }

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
  const Bucket bucket{x, out, d, dtype};
  return state->add_and_finish(bucket, find_scatter_mistake(bucket, rank(), size()));
}

Exchange Communicator::begin(const Rule& rule, const Ballot& ballot) {
  return Exchange(impl_->begin(rule, Operation::kAllReduce, 0, ballot));
}

std::shared_ptr<void> Communicator::allocate(std::size_t bytes) {
  const Worker& worker = *impl_->worker;
  return worker.device().allocate_for_peers(bytes, 2 * worker.options().timeout);
}

void Communicator::use_stream(CUstream_st* stream) { impl_->worker->use_stream(stream); }

std::int64_t Communicator::bytes_received() const { return impl_->worker->traffic().received; }
std::int64_t Communicator::bytes_sent() const { return impl_->worker->traffic().sent; }
std::int64_t Communicator::calls() const { return impl_->worker->opened(); }

void Communicator::poll() const { impl_->worker->poll(); }

void Communicator::abort(std::string_view reason) noexcept { impl_->worker->abort(reason); }

}  // namespace byzccl
