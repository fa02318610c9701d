// SPDX-License-Identifier: MIT
#include "csrc/communicator/executor.hpp"

#include <utility>

namespace byzccl {
using collective::MessageKind;
using collective::Stage;

namespace {

void set_outcome(Request& request) noexcept {
  request.free_scratch();
  if (request.error && !request.result.in_flight) {
    request.outcome->fail(std::move(request.error));
  } else {
    request.outcome->succeed(std::move(request.result));
  }
}

}  // namespace

Executor::Executor(std::shared_ptr<Transport> transport, std::shared_ptr<Device> device, Path path)
    : group_(std::move(transport), std::move(device), std::move(path)),
      agreement_(group_, [this](const Request& request) { drain_device(request); }),
      in_flights_(group_.path.timeout, group_.messenger.waits()),
      failure_watch_(*group_.transport, group_.messenger.waits(), group_.path),
      failure_(group_.transport, group_.messenger, in_flights_, failure_watch_),
      fusing_(group_.everybody, agreement_.headers()),
      reductions_(group_, agreement_, fusing_),
      lifetime_(in_flights_.add_captured(nullptr)) {}

void Executor::open() {
  const std::lock_guard lock(mutex_);
  BYZCCL_CHECK(!open_, "an exchange is open: finish() it before the next one begins");
  open_ = true;
  ++opened_;
}

void Executor::poll() const {
  if (const std::exception_ptr error = lifetime_->error()) std::rethrow_exception(error);
}

void Executor::stop() noexcept {
  bool pending = false;
  std::string when = "while an exchange was under way";
  {
    std::unique_lock lock(mutex_);
    if (std::uncaught_exceptions() == 0) idle_.wait(lock, [&] { return promised_ == 0; });
    pending = open_ || busy_ || unfinished_ > 0;
    if (!refusal_.empty()) when = "after it had refused a call: " + refusal_;
    stopping_ = true;
    changed_.notify_all();
  }
  if (pending) failure_.give_up("its communicator was destroyed " + when);
  failure_watch_.stop();
  if (!thread_.joinable()) return;
  thread_.join();
  group_.transport->interrupt_by(nullptr);
  failure_.wait_for_readers();
}

bool Executor::accept(const Task& task) {
  if (task.last()) open_ = false;
  if (!finished_) {
    ++unfinished_;
    if (task.last() && task.refusal.empty()) promised_ = unfinished_;
    if (!task.refusal.empty()) refusal_ = task.refusal;
    return true;
  }
  fail(*task.request, std::make_exception_ptr(TransportError("the communicator was destroyed")));
  if (task.last()) set_outcome(*task.request);
  return false;
}

void Executor::run_as_busy(std::unique_lock<std::mutex>& lock, Task task) {
  busy_ = true;
  lock.unlock();
  run(task);
  lock.lock();
  busy_ = false;
  const bool has_kept_promises = promised_ == 1;
  if (promised_ > 0) --promised_;
  if (--unfinished_ == 0) refusal_.clear();
  if (unfinished_ == 0 || has_kept_promises) idle_.notify_all();
  lock.unlock();
  // The outcome is set only after busy_ is cleared: the caller may then destroy the communicator,
  // which must find nothing pending.
  if (task.last()) set_outcome(*task.request);
  task = {};
  lock.lock();
}

void Executor::carry_out(const Task& task) {
  Request& request = *task.request;
  collective::Waits& waits = group_.messenger.waits();
  if (const std::exception_ptr error = failure_.error()) {
    if (!request.reduction) return fail(request, error);
    request.reduction->drain();  // The abort ends its messages.
    return request.follows_layout ? abandon(request) : fail(request, error);
  }
  if (request.step < 0) {
    request.step = agreement_.step();
    request.bytes_sent_before = group_.traffic.sent;
    group_.messenger.tolerance().add(request.call.rule);
    waits.begin(request.context());
    waits.enter(Stage::kRendezvous);
  }
  if (task.ready) {
    device().wait_event(*task.ready);
    request.ready = task.ready;
  }
  if (series_.owes_call() && continue_series(task)) return;
  if (request.owes_bucket()) {
    waits.enter(Stage::kTogether);
    if (task.refusal.empty()) return add_agreed_bucket(task);
    add_zeros_for_missing_buckets(request);
    if (request.error) return;
  }
  if (request.ends_without_header() && agree_without_header(task)) return finish(task);
  const bool has_previous = task.bucket.previous != nullptr && task.refusal.empty();
  const Digest previous = has_previous ? digest_previous(task) : Digest{};
  const bool all_finish = agree(task, task.message, previous.value);
  if (request.error) return;
  waits.enter(all_finish ? Stage::kLeaving : Stage::kTogether);
  if (task.adds()) {
    if (!previous.finite) request.reduction->forget_previous();
    collective::Bucket bucket = bucket_to_send(task);
    if (has_previous) bucket.previous = take_previous(task);
    ++request.adds;  // The next header may be sent during add().
    request.reduction->add(bucket);
    note_output(task);
    announce_previous_result(task);
    if (!task.finishes) return expect_next_bucket(request);
    if (!all_finish) agree(task, MessageKind::kFinish, 0);
    if (request.error) return;
  }
  finish(task);
}

/// Returns whether all ranks finish. If not, they learn the reason from headers.
bool Executor::agree_without_header(const Task& task) {
  Request& request = *task.request;
  group_.messenger.waits().enter(Stage::kTogether);
  const auto statuses = request.reduction->exchange_statuses(
      {.refuses = !task.refusal.empty(), .is_zero = request.is_zero});
  request.zeros.clear();
  for (int rank = 0; rank < std::ssize(statuses); ++rank) {
    if (statuses[rank].refuses != 0) return false;
    if (statuses[rank].is_zero != 0) request.zeros.push_back(rank);
  }
  request.budget.count_zeros(static_cast<int>(request.zeros.size()));
  return true;
}

/// Returns false if all ranks have departed from the series, so that the task needs headers.
bool Executor::continue_series(const Task& task) {
  Request& request = *task.request;
  if (series_.expects(task, declare(task, task.message, 0).header)) {
    run_agreed_call(task);
  } else {
    // Other ranks may have launched the announced call, and cannot cancel it.
    const Task zeros = series_.depart(request);
    request.scratch.push_back(zeros.request);  // After a failure, the device may still use it.
    run_agreed_call(zeros);
    if (zeros.request->error) std::rethrow_exception(zeros.request->error);
    drain_device(request);
    request.scratch.pop_back();
    group_.messenger.waits().enter(Stage::kRendezvous);
    const std::exception_ptr mismatch = series_.compare_departures(task);
    if (!mismatch) return false;
    fail(request, mismatch);
  }
  series_.advance();
  agreement_.skip_step();
  return true;
}

/// The headers of the series' first call stand for those of this one.
void Executor::run_agreed_call(const Task& task) {
  Request& request = *task.request;
  request.planned = false;
  group_.messenger.waits().enter(Stage::kLeaving);
  create_reduction(task, true);
  if (request.error) return;
  ++request.adds;
  request.reduction->add(bucket_to_send(task));
  note_output(task);
  finish(task);
}

void Executor::add_agreed_bucket(const Task& task) {
  Request& request = *task.request;
  agreement_.search_for_nonzero(task);
  if (!prepare_later_bucket(request, task.bucket)) return;
  ++request.adds;
  request.reduction->add(task.bucket);
  note_output(task);
  expect_next_bucket(request);
}

/// Converts a narrow vector to float32 if it must travel so, for example because another rank's
/// does.
collective::Bucket Executor::bucket_to_send(const Task& task) {
  Request& request = *task.request;
  const collective::Bucket& bucket = task.bucket;
  if (!bucket.widens || request.reduction->sends_narrow()) return bucket;
  // A rank that has lied about its type must not make honest ones exchange different sizes.
  agreement_.echoes().settle();
  const auto& wide = request.scratch.emplace_back(device().allocate(bucket.d * sizeof(float)));
  device().widen({{&bucket.x, 1}, bucket.d, bucket.dtype}, static_cast<float*>(wide.get()),
                 bucket.d);
  group_.transport->await_device();
  return {wide.get(), bucket.out, bucket.d, DType::kFloat32};
}

void Executor::note_output(const Task& task) {
  Request& request = *task.request;
  if (device().enqueues()) request.outputs.push_back(output_of(task));
  if (!request.checker) return;
  request.checker->add(task.bucket, output_of(task));
  request.checker->read_earlier_results(*request.reduction);
}

/// The peers post the messages of all agreed buckets, and cannot cancel them. They learn of this
/// rank's refusal after the last, before any result is computed.
void Executor::add_zeros_for_missing_buckets(Request& request) {
  while (request.owes_bucket()) {
    const auto [d, dtype] = request.ballot.layout[request.adds++];
    void* const x =
        request.scratch.emplace_back(allocate_zeros(device(), d * size_of(dtype))).get();
    group_.transport->await_device();
    const collective::Bucket zeros{x, x, d, dtype};
    if (!prepare_later_bucket(request, zeros)) return;
    request.reduction->add(zeros);
  }
}

/// Without a header, a device may wait for a rank that never adds the bucket. So its work needs a
/// timeout from now on, and a rank that stalls between two buckets must identify itself.
void Executor::expect_next_bucket(const Request& request) {
  if (!request.follows_layout || !device().enqueues()) return;
  track(request);
  if (request.owes_bucket() || request.ends_without_header()) {
    group_.messenger.waits().enter(Stage::kBetweenBuckets);
  }
}

/// A bucket's sum may stay in flight until the next bucket has been added.
void Executor::announce_previous_result(const Task& task) {
  Request& request = *task.request;
  const OnResult on_result = std::exchange(request.on_result, task.on_result);
  const std::int64_t add = request.adds - 2;
  if (!on_result || !path().announces_results || !request.reduction->is_final(add)) return;
  if (request.checker && request.call.enforces) return;  // The result may still be discarded.
  if (const auto report = request.reduction->report_of_add(add)) on_result(*report);
}

Digest Executor::digest_previous(const Task& task) {
  drain_device(*task.request);  // Reading the digest has no timeout, so this waits first.
  const Timed timed(task.request->phases.headers);
  return device().digest(task.bucket.previous, task.bucket.d, task.bucket.dtype);
}

Declaration Executor::declare(const Task& task, MessageKind message, std::uint64_t previous) {
  Declaration mine = agreement_.declare(task, message, previous);
  if (message == MessageKind::kAdd) fusing_.declare(task.bucket, device(), mine.header);
  return mine;
}

/// Either all ranks continue, with Request::reduction set, or the request fails on all. Returns
/// whether every rank finishes with this bucket, without another header.
bool Executor::agree(const Task& task, MessageKind message, std::uint64_t previous) {
  Request& request = *task.request;
  const bool adds = message == MessageKind::kAdd;
  const Timed timed(request.phases.headers, adds ? static_cast<int>(request.adds) : -1);
  const std::optional<Declaration>& ahead = agreement_.sent_ahead();
  Declaration mine = ahead ? *ahead : declare(task, message, previous);
  bool is_in_series = series_.close(mine);
  const CallAgreement::Outcome outcome = agreement_.agree(task, mine);
  if (outcome.agreement.error) {
    drain(request);
    fail(request, outcome.agreement.error);
    return false;
  }
  if (adds || request.follows_layout) request.zeros = agreement_.declared_zeros();
  // These collective steps of the first call must wait until the ranks have compared their options.
  if (device().enqueues()) {
    group_.parts.split();
    if (path().splits_transport) group_.vectors.split();
    if (path().has_subgroups()) group_.column.split();
  }
  if (agreement_.must_start_plans()) {
    agreement_.start_plans(task, path().may_fuse && fusing_.self_test(tools_for(request)).empty());
  }
  if (!request.reduction) {
    create_reduction(task, outcome.agreement.last);
  } else if (adds) {
    prepare_later_bucket(request, task.bucket);
  }
  if (request.error) return false;
  // A voter is declared zero if only one of its ranks is.
  if (!path().has_voters()) request.budget.count_zeros(static_cast<int>(request.zeros.size()));
  agreement_.conclude(task, mine.header, outcome);
  if (task.finishes && device().enqueues() &&
      collective::common_layout(agreement_.headers()) != 0) {
    series_.open(request, mine.header);
    is_in_series = true;
  }
  // In a series, as with plans, the completion check confirms that a ring has finished.
  return outcome.agreement.last &&
         (request.fused != nullptr || is_in_series || !path().confirms_finish);
}

/// Every rank sends one more header after an agreed bucket, so it is safe to send that header
/// early. A task with a previous output is left out, because its header needs that output's digest.
void Executor::send_next_header(const Request& request) {
  if (!path().sends_ahead || agreement_.sent_ahead() || request.owes_bucket()) return;
  if (request.ends_without_header()) return;
  const std::optional<Task> next = peek_next_task();
  if (!next || next->request.get() != &request || next->bucket.previous != nullptr) return;
  // With this header, a rank that has all its data may leave, unless it needs an echo too.
  const bool has_echoes = request.call.algorithm != Algorithm::kSketched || path().is_checked();
  if (next->last() && !has_echoes) group_.messenger.waits().enter(Stage::kLeaving);
  agreement_.send_ahead(*next, declare(*next, next->message, 0));
}

/// Waits for the earlier buckets of a request, which may still be in flight.
void Executor::drain(const Request& request) {
  if (!request.reduction) return;
  request.reduction->drain();
  drain_device(request);
}

/// If the Reduction cannot be created, which all ranks find alike, the request fails.
void Executor::create_reduction(const Task& task, bool whole) {
  Request& request = *task.request;
  try {
    request.reduction = reductions_.make(tools_for(request), task, whole);
    if (request.call.checks_result || request.call.discards_non_finite) {
      request.checker.emplace(tools_for(request), request.call, request.scratch);
    }
    request.follows_layout = !whole && collective::common_layout(agreement_.headers()) != 0 &&
                             request.reduction->expect_buckets(request.ballot.layout.size());
    // The receipts of a single bucket can travel with those of its sums, too.
    if (whole && path().is_checked() && !path().has_voters()) request.reduction->expect_buckets(1);
  } catch (const InvalidArgument&) {
    fail_on_all_ranks(request);
  }
}

/// Returns false if fusing is required but impossible. The request has then failed.
bool Executor::prepare_later_bucket(Request& request, const collective::Bucket& bucket) {
  try {
    if (request.fused != nullptr) fusing_.prepare_add(request, bucket);
  } catch (const InvalidArgument&) {
    fail_on_all_ranks(request);
  }
  return !request.error;
}

/// Ends the request with the current exception, which every rank has at this point.
void Executor::fail_on_all_ranks(Request& request) {
  agreement_.echoes().settle();  // Otherwise the Reduction would have done this.
  drain(request);
  fail(request, std::current_exception());
}

void Executor::finish(const Task& task) {
  Request& request = *task.request;
  group_.messenger.waits().enter(Stage::kLeaving);
  try {
    request.reduction->finish();
  } catch (const collective::AgreedError& error) {
    drain(request);
    return fail(request, error.cause());
  }
  collective::PendingReport pending = request.reduction->pending_report();
  pending.rule = request.named_rule;
  const std::shared_ptr<void> completion = check_results(request, pending);
  Result result{group_.device, nullptr, std::move(pending), report_of(request), task.capture};
  if (!device().enqueues() && request.call.fails_if_harmful && !accepts(request, result)) return;
  end_exchange(task, completion.get(), result);
  request.result = std::move(result);
  group_.messenger.waits().enter(series_.owes_call() ? Stage::kBetweenBuckets : Stage::kRendezvous);
}

/// Acts on a test on the host, whose finding the caller need not read. All ranks act alike.
bool Executor::accepts(Request& request, const Result& result) {
  const rules::ResultCheck& check = result.pending_report.check;
  if (check.verdict->finding < ResultFinding::kWrong) return true;
  Report report = result.report;
  result.pending_report.read(device(), report);
  if (check.fails()) {
    fail(request, std::make_exception_ptr(WrongResultError(report.check)));
    return false;
  }
  if (group_.everybody.rank() == 0) {
    path().warn({"direct-result-wrong", concat(request.context(), ": ", report.check.reason())});
  }
  return true;
}

/// Returns the completion check, which a check of the results among the ranks includes.
std::shared_ptr<void> Executor::check_results(Request& request, collective::PendingReport& report) {
  if (!request.checker) return check_completion(request);
  std::shared_ptr<void> outcome = request.checker->finish(*request.reduction, request.step, report);
  if (request.call.checks_result) return outcome;
  // This discards a result that is not finite. The NaN of a failed exchange comes afterwards.
  device().fill_nan_if_aborted(request.outputs, outcome.get());
  return check_completion(request);
}

/// Enqueues the sum that shows whether any rank has aborted during the exchange. Fused kernels need
/// none, because a rank signals their barriers only after it has done its part.
std::shared_ptr<void> Executor::check_completion(Request& request) {
  const int ranks = group_.everybody.size();
  if (!device().enqueues() || request.fused != nullptr || ranks == 1) return nullptr;
  const auto& sum = request.scratch.emplace_back(device().begin_completion_check(ranks));
  const collective::Waits::Scope scope(group_.messenger.waits());
  group_.transport->sum({sum.get(), sum.get(), 1, DType::kFloat64});
  return sum;
}

std::span<std::byte> Executor::output_of(const Task& task) const {
  const collective::Bucket& bucket = task.bucket;
  const collective::Range columns = collective::wanted(
      task.request->call, rules::grid(bucket.d, group_.vectors.size()), group_.vectors.rank());
  return {static_cast<std::byte*>(bucket.out),
          static_cast<std::size_t>(columns.size()) * size_of(bucket.result_dtype())};
}

std::shared_ptr<InFlight> Executor::track(const Request& request) {
  std::shared_ptr<const DeviceEvent> end = device().record_event();
  if (!end) return nullptr;
  return in_flights_.add(std::move(end), request.ready, request.context());
}

void Executor::drain_device(const Request& request) {
  if (track(request)) await_in_flights();
}

/// Destroys the Reduction first, so that nothing reads the vectors once the caller sees the error.
void Executor::fail(Request& request, std::exception_ptr error) noexcept {
  group_.messenger.waits().enter(Stage::kRendezvous);
  request.reduction.reset();
  request.error = std::move(error);
}

/// The Reduction's buffers are freed once the transport has released them. If it cannot, they are
/// leaked, and the result tells the caller to keep the vectors alive.
void Executor::abandon(Request& request) noexcept {
  const std::exception_ptr error = failure_.error();
  if (!group_.transport->let_go()) {
    collective::keep_forever(std::move(request.reduction));
    for (const std::shared_ptr<void>& memory : request.scratch) collective::keep_forever(memory);
    const auto in_flight = std::make_shared<InFlight>(nullptr, nullptr, request.context());
    in_flight->fail(error, group_.transport);
    request.result = {group_.device, in_flight, {}, {}};
  }
  fail(request, error);
}

collective::Tools Executor::tools_for(Request& request) {
  return {
      .vectors = group_.vectors,
      .parts = group_.parts,
      .everybody = group_.everybody,
      .compared = group_.compared(),
      .row = group_.row,
      .headers = agreement_.headers(),
      .seeding = agreement_.seeding_headers(),
      .headers_of_parts = path().has_voters() ? agreement_.member_headers() : agreement_.headers(),
      .echoes = agreement_.echoes(),
      .device = device(),
      .phases = request.phases,
      .budget = request.budget,
      .drain = [this, &request] { drain_device(request); },
      .send_next_header = [this, &request] { send_next_header(request); },
      .has_next_task =
          [this, &request] {
            const std::optional<Task> next = peek_next_task();
            return next && next->request.get() == &request;
          },
      // A history needs one sketch in all steps, whereas a plan draws it from the device's step.
      .device_step = request.call.has_history ? nullptr : agreement_.plan_check().device_step(),
      .history = request.ballot.history.get()};
}

Report Executor::report_of(const Request& request) {
  Report report;
  report.algorithm = to_text(request.call.algorithm);
  report.enforced = request.call.enforces;
  report.zeros = request.zeros;
  report.fused = request.fused != nullptr;
  report.planned = request.planned;
  report.step = request.step;
  report.bytes_sent = group_.traffic.sent - request.bytes_sent_before;
  const int members = path().ranks_per_vector();
  report.waits = group_.messenger.waits().seconds(group_.own_subgroup() * members, members,
                                                  path().subgroups * members);
  request.phases.describe(report);
  return report;
}

}  // namespace byzccl
