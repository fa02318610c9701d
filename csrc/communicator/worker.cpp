// SPDX-License-Identifier: MIT
#include "csrc/communicator/worker.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/in_call_order.hpp>
#include <byzccl/nodes.hpp>
#include <chrono>
#include <functional>
#include <limits>
#include <optional>
#include <utility>

#include "csrc/collective/agreement.hpp"
#include "csrc/communicator/arguments.hpp"
#include "csrc/communicator/device_of.hpp"
#include "csrc/may_fuse.hpp"

namespace byzccl {
using collective::MessageKind;
using collective::Stage;

namespace {

/// The number of consecutive ranks that together hold one input vector of the rule.
int ranks_per_vector(const CommunicatorOptions& options) {
  return options.parts * options.ranks_per_voter;
}

/// [voters] the number of participating ranks in each voter. Used as weights, these make all ranks
/// count equally.
std::vector<double> participating_ranks(const Votes& votes,
                                        const std::vector<collective::Header>& headers, int most) {
  std::vector<double> counts;
  counts.reserve(votes.voters.size());
  for (const int voter : votes.voters) {
    counts.push_back(std::clamp<double>(std::bit_cast<double>(headers[voter].weight), 1, most));
  }
  return counts;
}

/// Only speed depends on it, so an environment that cannot be read is no error here.
std::uint64_t hash_of_node(int rank) {
  try {
    return std::hash<std::string>()(node_of(rank));
  } catch (const InvalidArgument&) {
    return 0;
  }
}

/// A plan does not depend on what the devices tell each other in every step.
collective::Header as_planned(const Request& request, collective::Header own) {
  if (request.always_votes) own.abstains = 0;
  return own;
}

std::uint64_t draw_nonce(const CommunicatorOptions& options) {
  if (!collective::has_nonce(options.algorithm, options.integrity)) return 0;
  if (options.algorithm == Algorithm::kSketched && options.sketch_seed) return *options.sketch_seed;
  return Scheduler::current().draw_secret();
}

}  // namespace

Worker::Worker(std::shared_ptr<Transport> transport, const CommunicatorOptions& options)
    : transport_(std::move(transport)),
      device_(device_of(*transport_)),
      options_(for_device(options, *device_)),
      messenger_(*transport_, options_, traffic_),
      vectors_(messenger_, transport_->rank() % ranks_per_vector(options),
               ranks_per_vector(options), transport_->size() / ranks_per_vector(options)),
      parts_(messenger_, transport_->rank() - vectors_.rank_of(0), 1, ranks_per_vector(options)),
      everybody_(messenger_, 0, 1, transport_->size()),
      agreeing_(has_voters() ? vectors_ : everybody_),
      headers_(static_cast<std::size_t>(agreeing_.size())),
      echoes_(agreeing_),
      member_headers_(static_cast<std::size_t>(options.ranks_per_voter)),
      member_echoes_(parts_),
      fusing_(messenger_, headers_),
      plan_check_(everybody_, *device_),
      planned_(plan_check_.on_device()),
      nonce_(draw_nonce(options)),
      node_(options.algorithm == Algorithm::kSketched ? hash_of_node(transport_->rank()) : 0),
      in_flights_(options.timeout, messenger_.waits()),
      failure_watch_(*transport_, messenger_.waits(), options_),
      failure_(transport_, messenger_, in_flights_, failure_watch_),
      poller_(options.timeout) {
  if (planned_ != nullptr) {
    voting_.emplace(everybody_, *device_, *planned_);
    transport_->interrupt_by([this] { throw_if_interrupted(); });
    thread_ = Thread([this] { watch_planned_calls(); });
  } else {
    transport_->interrupt_by([this] { poller_.look(*transport_); });
    thread_ = Thread([this] { loop(); });
  }
}

Worker::~Worker() { stop(); }

/// It is true if Ballot::lowers_f announces that ranks may stay out, and if votes cost no message.
bool Worker::always_votes(const Request& request) const {
  if (planned_ == nullptr || !request.ballot.lowers_f ||
      request.call.algorithm != Algorithm::kSketched) {
    return false;
  }
  try {
    return takes_weights(plan(request.call.rule, vectors_.size()));
  } catch (const InvalidArgument&) {  // The header reports that to all ranks.
    return false;
  }
}

void Worker::open() {
  const std::lock_guard lock(mutex_);
  BYZCCL_CHECK(!open_, "an exchange is open: finish() it before the next one begins");
  open_ = true;
  ++opened_;
}

void Worker::enqueue(Task task) {
  std::unique_lock lock(mutex_);
  if (planned_ != nullptr) idle_.wait(lock, [&] { return !busy_; });
  if (task.last()) open_ = false;
  if (!finished_) {
    if (planned_ != nullptr) return run_as_busy(lock, std::move(task));
    tasks_.push_back(std::move(task));
    changed_.notify_all();
    if (InCallOrder::is_on()) idle_.wait(lock, [&] { return tasks_.empty() && !busy_; });
    return;
  }
  fail(*task.request, std::make_exception_ptr(TransportError("the communicator was destroyed")));
  if (task.last()) settle(*task.request);
}

void Worker::poll() const {
  if (const std::exception_ptr error = lifetime_->error()) std::rethrow_exception(error);
}

void Worker::stop() noexcept {
  bool pending = false;
  {
    const std::lock_guard lock(mutex_);
    pending = open_ || busy_ || !tasks_.empty();
    stopping_ = true;
    changed_.notify_all();
  }
  if (pending) failure_.give_up("its communicator was destroyed while an exchange was under way");
  failure_watch_.stop();
  if (!thread_.joinable()) return;
  thread_.join();
  transport_->interrupt_by(nullptr);
  failure_.wait_for_readers();
}

void Worker::loop() {
  device_->use_device();
  std::unique_lock lock(mutex_);
  std::optional<Deadline> end;
  while (true) {
    if (stopping_ && !end) end = Clock::now() + kPatience;
    if (in_flights_.empty()) {
      const auto has_news = [&] { return stopping_ || !tasks_.empty(); };
      // Otherwise the receive buffers would stay allocated throughout the next forward pass.
      while (!has_news() && free_unused_buffers(lock))
        changed_.wait_for(lock, kWatchPause, has_news);
      changed_.wait(lock, has_news);
      if (tasks_.empty()) break;
    } else {
      changed_.wait_for(lock, kWatchPause, [&] { return !tasks_.empty(); });
      lock.unlock();
      watch();
      if (end && Clock::now() >= *end && !in_flights_.empty()) {
        failure_.fail_self(
            "its communicator was destroyed",
            std::make_exception_ptr(TransportError("the communicator was destroyed")));
      }
      lock.lock();
      if (tasks_.empty()) continue;
    }
    Task task = std::move(tasks_.front());
    tasks_.pop_front();
    run_as_busy(lock, std::move(task));
  }
  finished_ = true;
}

void Worker::run_as_busy(std::unique_lock<std::mutex>& lock, Task task) {
  busy_ = true;
  lock.unlock();
  if (planned_ != nullptr) {
    run_here(task);
  } else {
    run(task);
  }
  lock.lock();
  busy_ = false;
  if (tasks_.empty()) idle_.notify_all();
  lock.unlock();
  // The outcome is set only after busy_ is cleared: the caller may then destroy the communicator,
  // which must find nothing pending.
  if (task.last()) settle(*task.request);
  task = {};
  lock.lock();
}

/// Calls Device::free_unused_buffers() without the lock, because an allocator may block.
bool Worker::free_unused_buffers(std::unique_lock<std::mutex>& lock) {
  if (!device_->enqueues()) return false;
  lock.unlock();
  const bool remain = device_->free_unused_buffers();
  lock.lock();
  return remain;
}

void Worker::run(const Task& task) noexcept {
  Request& request = *task.request;
  if (request.error) return;
  try {
    carry_out(task);
  } catch (const std::exception&) {
    failure_.fail(std::current_exception(), request.context());
    abandon(request);
  }
}

void Worker::settle(Request& request) noexcept {
  request.free_scratch();
  if (request.error && !request.result.in_flight) {
    request.outcome->fail(std::move(request.error));
  } else {
    request.outcome->succeed(std::move(request.result));
  }
}

void Worker::carry_out(const Task& task) {
  Request& request = *task.request;
  if (const std::exception_ptr error = failure_.error()) return fail(request, error);
  if (request.step < 0) {
    request.step = step_;
    request.bytes_sent_before = traffic_.sent;
    messenger_.waits().begin(request.context());
    messenger_.waits().enter(Stage::kMeeting);
  }
  if (task.ready) {
    device_->wait_event(*task.ready);
    request.ready = task.ready;
  }
  const Digest previous = digest_previous(task);
  const bool all_finish = agree(task, task.message, previous.value);
  if (request.error) return;
  messenger_.waits().enter(all_finish ? Stage::kLeaving : Stage::kTogether);
  if (task.adds()) {
    if (!previous.finite) request.exchange->forget_previous();
    request.exchange->add(check_previous(task));
    ++request.adds;
    if (device_->enqueues()) request.outputs.push_back(output_of(task));
    if (!task.finishes) return;
    if (!all_finish) agree(task, MessageKind::kFinish, 0);
    if (request.error) return;
  }
  finish(task);
}

/// The memory to which this rank's result of the bucket is written.
std::span<std::byte> Worker::output_of(const Task& task) const {
  const collective::Bucket& bucket = task.bucket;
  const collective::Range columns = collective::wanted(
      task.request->call, rules::grid(bucket.d, vectors_.size()), vectors_.rank());
  return {static_cast<std::byte*>(bucket.out),
          static_cast<std::size_t>(columns.size()) * size_of(bucket.dtype)};
}

void Worker::finish(const Task& task) {
  Request& request = *task.request;
  messenger_.waits().enter(Stage::kLeaving);
  request.exchange->finish();
  const std::shared_ptr<void> completion = check_completion(request);
  Result result{device_, nullptr, request.exchange->pending_report(), report_of(request),
                task.capture};
  if (std::exchange(has_open_check_, false)) {
    const auto step = result.pending_report.step = device_->allocate(sizeof(std::int64_t));
    planned_->end(request.outputs, completion.get(), static_cast<std::int64_t*>(step.get()));
    if (task.capture != 0) result.pending_report.log_replays(*planned_);
    auto end = planned_->record_end();
    result.in_flight = task.capture != 0
                           ? in_flights_.add_captured(std::move(end))
                           : in_flights_.add(std::move(end), nullptr, request.context());
  } else {
    device_->fill_nan_if_aborted(request.outputs, completion.get());
    result.in_flight = track(request);
  }
  request.result = std::move(result);
  messenger_.waits().enter(Stage::kMeeting);
}

/// Enqueues the sum that shows whether any rank has aborted during the exchange. Fused kernels need
/// none, because a rank signals their barriers only after it has done its part.
std::shared_ptr<void> Worker::check_completion(Request& request) {
  if (!device_->enqueues() || request.fused != nullptr || everybody_.size() == 1) return nullptr;
  const auto& sum =
      request.scratch.emplace_back(device_->begin_completion_check(everybody_.size()));
  const collective::Waits::Scope scope(messenger_.waits());
  transport_->sum({sum.get(), sum.get(), 1, DType::kFloat64});
  return sum;
}

/// Starts to track the work enqueued for the request. Returns null if the device is synchronous.
std::shared_ptr<InFlight> Worker::track(const Request& request) {
  std::shared_ptr<const DeviceEvent> end = device_->record_event();
  if (!end) return nullptr;
  return in_flights_.add(std::move(end), request.ready, request.context());
}

/// Waits until all enqueued work is done. @throws as InFlights::watch()
void Worker::drain_device(const Request& request) {
  if (!track(request)) return;
  if (planned_ != nullptr) return drain_here();
  in_flights_.watch_all(*transport_);
}

void Worker::watch() noexcept {
  device_->free_unused_buffers();
  try {
    in_flights_.watch(*transport_);
  } catch (const std::exception&) {
    failure_.fail(std::current_exception(), in_flights_.front().context());
  }
}

/// The value is 0 if the task has no previous output, and 1 if check_previous() compares it.
Digest Worker::digest_previous(const Task& task) {
  const collective::Bucket& bucket = task.bucket;
  if (bucket.previous == nullptr || !task.refusal.empty()) return {};
  if (planned_ != nullptr) return {.value = 1};
  drain_device(*task.request);  // Reading the digest has no timeout, so wait here first.
  const Timed timed(task.request->phases.headers);
  return device_->digest(bucket.previous, bucket.d, bucket.dtype);
}

/// Returns the task's bucket. In a planned call, the devices compare its previous output in a
/// second check, and the bucket refers to a copy that is finite.
collective::Bucket Worker::check_previous(const Task& task) {
  collective::Bucket bucket = task.bucket;
  if (planned_ == nullptr || bucket.previous == nullptr) return bucket;
  const PreviousOnDevice previous =
      planned_->take_previous(bucket.previous, bucket.d, bucket.dtype);
  bucket.previous = task.request->scratch.emplace_back(previous.copy).get();
  plan_check_.run({.number = LaunchedPlan::kFirstDigest, .digest = previous.digest.get()}, {});
  return bucket;
}

/// Exchanges headers, or recalls them from a plan. Then either all ranks continue, with
/// request.exchange set, or the request fails on all. Returns whether every rank finishes with this
/// bucket, without another header.
bool Worker::agree(const Task& task, MessageKind message, std::uint64_t previous) {
  Request& request = *task.request;
  const bool adds = message == MessageKind::kAdd;
  const Timed timed(request.phases.headers, adds ? static_cast<int>(request.adds) : -1);
  const Declaration mine = declare_own(task, message, previous);
  const CallPlan* const plan =
      plan_check_.has_started() ? check_plan(task, find_plan(request, mine.header)) : nullptr;
  const collective::Agreement agreement =
      plan != nullptr ? recall(*plan, request) : exchange_headers(mine);
  request.planned = request.planned && plan != nullptr;
  // The device counts the replays of a captured call.
  if (plan == nullptr || task.capture == 0) step_ = agreement.next_step;
  if (agreement.error) {
    if (request.exchange) drain_device(request);  // Earlier buckets may still be in flight.
    fail(request, agreement.error);
    return false;
  }
  if (adds) request.zeros = declared_zeros();
  if (device_->enqueues()) split_ranks();
  if (plan_check_.is_used() && !plan_check_.has_started()) start_checks(task);
  if (adds || !request.exchange) make_reduction(task, agreement.last);
  if (request.error) return false;
  // A voter is declared zero if only one of its ranks is.
  if (!has_voters()) request.budget.count_zeros(static_cast<int>(request.zeros.size()));
  if (plan == nullptr) {
    if (plan_check_.is_used()) keep_plan(task, mine.header, agreement.last);
  } else if (plan->takes_summaries) {
    request.exchange->use_summaries(plan_check_.take_summaries());
  }
  // A ring of messages between hosts that agree on every call exchanges the headers of finish() in
  // any case. They keep a rank that has received everything from finishing alone when another dies.
  return agreement.last && (request.fused != nullptr || planned_ != nullptr ||
                            options_.algorithm != Algorithm::kRing);
}

/// Returns `plan` if the call may go on with it, and null if all ranks exchange headers.
const CallPlan* Worker::check_plan(const Task& task, const CallPlan* plan) {
  Request& request = *task.request;
  std::optional<rules::SketchedView> summarized;
  if (plan != nullptr && plan->takes_summaries) {
    summarized =
        collective::sketched_view(task.bucket, static_cast<int>(request.adds), plan->headers,
                                  parts_.rank(), request.step, device_step());
  }
  const LaunchedPlan launched{.number = plan != nullptr ? plan->number : 0,
                              .step = request.step,
                              .begins_step = request.adds == 0,
                              .is_deferred = plan != nullptr && plan->defers_check,
                              .weight = collective::weight_of(request.ballot.vote)};
  has_open_check_ = planned_ != nullptr;
  if (!plan_check_.run(launched, summarized, summarized && plan->takes_measures)) return nullptr;
  if (plan == nullptr) drain_device(request);  // Ranks with a plan would not answer a header.
  return plan;
}

collective::Agreement Worker::recall(const CallPlan& plan, Request& request) {
  headers_ = plan.headers;
  member_headers_ = plan.member_headers;
  request.position = plan.number;
  return {.next_step = std::min(request.step + 1, collective::kMaxStep),
          .error = nullptr,
          .last = plan.last};
}

const CallPlan* Worker::find_plan(const Request& request, const collective::Header& own) const {
  return plans_.find(request.position, as_planned(request, own));
}

void Worker::keep_plan(const Task& task, const collective::Header& own, bool last) {
  Request& request = *task.request;
  const bool takes_summaries =
      own.message == MessageKind::kAdd && request.exchange->takes_summaries(task.bucket);
  // A previous output is compared, and buckets are drawn from the step, before the fused kernel.
  const bool defers_check = own.message == MessageKind::kAdd && request.fused != nullptr &&
                            own.algorithm == Algorithm::kSharded && own.previous == 0 &&
                            !request.call.rule.before.bucketing;
  const bool has_device_data =
      request.votes_on_device || (planned_ != nullptr && own.previous != 0);
  request.position =
      plans_.add(request.position, as_planned(request, own),
                 {headers_, member_headers_, last, takes_summaries,
                  request.exchange->takes_measures(), has_device_data, defers_check});
}

/// The first call does this, once the ranks have compared their options.
void Worker::split_ranks() {
  parts_.split();
  if (options_.planned || options_.algorithm == Algorithm::kSketched) vectors_.split();
}

void Worker::start_checks(const Task& task) {
  plan_check_.start(may_fuse(options_) && fusing_.self_test(tools_for(*task.request)).empty());
  // This connects and allocates for later checks, and sets the step on the device.
  if (planned_ != nullptr) check_plan(task, nullptr);
}

collective::Tools Worker::tools_for(Request& request) {
  const auto drain = [this, &request] { drain_device(request); };
  return {vectors_, parts_,         everybody_,     headers_, echoes_,
          *device_, request.phases, request.budget, drain,    device_step()};
}

Declaration Worker::declare_own(const Task& task, MessageKind message, std::uint64_t previous) {
  Request& request = *task.request;
  Declaration mine = declare(task, message, options_, messenger_.size());
  collective::Header& header = mine.header;
  header.rank = messenger_.rank();
  header.previous = previous;
  if (collective::has_nonce(header.algorithm, header.integrity)) header.nonce = nonce_;
  collective::write_text(header.kind, device_->kind());
  if (message != MessageKind::kAdd) return mine;
  fusing_.declare(task.bucket, *device_, header);
  if (header.algorithm == Algorithm::kSketched) header.place = node_;
  request.is_zero = request.is_zero && request.ballot.finds_zeros && request.ballot.vote.counts() &&
                    !mine.refusal && !device_->enqueues() &&
                    is_zero(task.bucket.x, task.bucket.d, task.bucket.dtype);
  header.zero = request.is_zero ? 1 : 0;
  return mine;
}

/// Every group of counterparts has one rank of each voter, and so learns of any voter whose ranks
/// disagree. All ranks thus reach the same outcome, although most pairs of them exchange nothing.
collective::Agreement Worker::exchange_headers(Declaration mine) {
  std::exception_ptr inner_mismatch;
  if (has_voters()) {
    member_headers_[parts_.rank()] = mine.header;
    const collective::Agreement inside =
        collective::agree(parts_, member_echoes_, member_headers_, mine.refusal);
    member_echoes_.settle();
    if (inside.error != mine.refusal) inner_mismatch = inside.error;
    mine = declare_for_voter(std::move(mine), member_headers_, inside);
  }
  headers_[agreeing_.rank()] = mine.header;
  collective::Agreement agreement = collective::agree(agreeing_, echoes_, headers_, mine.refusal);
  // A header carries only the beginning of the error text.
  if (inner_mismatch) agreement.error = inner_mismatch;
  return agreement;
}

/// Returns the vectors whose parts are all zero according to the latest headers.
std::vector<int> Worker::declared_zeros() const {
  std::vector<int> zeros;
  auto part = headers_.begin();
  for (int vector = 0; vector < vectors_.size(); ++vector, part += options_.parts) {
    const auto says_zero = [](const collective::Header& header) { return header.zero != 0; };
    if (std::all_of(part, part + options_.parts, says_zero)) zeros.push_back(vector);
  }
  return zeros;
}

/// Creates or prepares the Reduction for the task. If that is impossible, which all ranks find
/// alike, the request fails.
void Worker::make_reduction(const Task& task, bool whole) {
  Request& request = *task.request;
  try {
    if (!request.exchange) {
      request.exchange = begin_exchange(task, whole);
    } else if (request.fused != nullptr && task.adds()) {
      fusing_.prepare_add(request, task.bucket);
    }
  } catch (const InvalidArgument&) {
    echoes_.settle();  // Otherwise the Reduction would have done this.
    if (request.exchange) drain_device(request);
    fail(request, std::current_exception());
  }
}

std::unique_ptr<collective::Reduction> Worker::begin_exchange(const Task& task, bool whole) {
  Request& request = *task.request;
  const collective::Tools tools = tools_for(request);
  const std::vector<int> ignored = collective::ignored_by(headers_.front());
  Votes votes = count_votes_of(request, ignored);
  Plan plan = byzccl::plan(request.call.rule, votes, static_cast<int>(ignored.size()));
  plan.step = request.step;
  plan.device_step = device_step();
  prepare_budget(task, plan, whole);
  if (task.adds()) {
    auto fused = fusing_.make_reduction(tools, {request.call, plan, votes, task.bucket, whole});
    request.fused = fused.get();
    if (fused) return fused;
  }
  if (has_voters()) {
    if (!votes.on_device && votes.weights.empty() &&
        (takes_weights(plan) || !request.call.enforces)) {
      votes.weights = participating_ranks(votes, headers_, options_.ranks_per_voter);
    }
    warn_if_unprotected(request.call, plan);
    // A false weight can only corrupt the rank's own voter, whose weight is capped like any other.
    constexpr double kNoCap = std::numeric_limits<double>::max();
    const Votes members = votes.on_device
                              ? voting_->of_members(kNoCap)
                              : count_votes(collective::own_votes_of(member_headers_), kNoCap);
    return collective::make_voters(tools, request.call, plan, votes, members,
                                   request.ballot.vote.counts());
  }
  return collective::make_reduction(tools, request.call, plan, std::move(votes));
}

/// Exchanges of other tensors must not share a history, so each layout has its own budget.
void Worker::prepare_budget(const Task& task, const Plan& plan, bool whole) {
  constexpr std::size_t kMostBudgets = 64;
  Request& request = *task.request;
  if (!request.ballot.budget && !whole &&
      collective::decides_per_bucket(plan, request.call.algorithm, options_)) {
    const std::pair key(request.call.rule_text, task.bucket.d);
    const auto found = budgets_.find(key);
    const auto budget = found != budgets_.end() ? found->second : std::make_shared<StepBudget>();
    if (budgets_.size() < kMostBudgets) budgets_.emplace(key, budget);
    budget->begin_step();
    request.budget = BudgetUse(budget);
  }
  request.budget.use_device(device_, task.capture != 0);
  if (task.capture != 0) captured_budgets_.insert(request.budget.budget());
}

Votes Worker::count_votes_of(Request& request, const std::vector<int>& ignored) {
  Votes votes =
      count_votes(collective::votes_of(headers_), collective::weight_cap_of(headers_.front()));
  votes.lowers_f = request.ballot.lowers_f;
  const Rule& rule = request.call.rule;
  if (!voting_ || !(request.always_votes || collective::can_vote_on_device(headers_))) return votes;
  // Only a first call has this step's headers, and it reports too few voters as other calls do.
  if (!request.planned) byzccl::plan(rule, votes, static_cast<int>(ignored.size()));
  request.votes_on_device = true;
  return voting_->exchange(rule, request.ballot, plan_check_.weights());
}

/// A rule without an f takes the largest that its voters allow, which is 0 on one or two nodes.
void Worker::warn_if_unprotected(const collective::Call& call, const Plan& plan) {
  const bool is_mean = call.rule.kind == Rule().kind;
  if (call.rule.f || is_mean || plan.f > 0 || std::exchange(has_warned_, true)) return;
  if (!options_.warn || messenger_.rank() != 0) return;
  try {
    options_.warn(concat(call.rule_text, " tolerates no bad rank here: with ranks_per_voter = ",
                         options_.ranks_per_voter, " it has only ", plan.ranks, " voters"));
  } catch (const std::exception&) {  // CommunicatorOptions::warn says that exceptions are ignored.
  }
}

/// Destroys the Reduction first, so that nothing reads the vectors once the caller sees the error.
void Worker::fail(Request& request, std::exception_ptr error) noexcept {
  messenger_.waits().enter(Stage::kMeeting);
  request.exchange.reset();
  request.error = std::move(error);
}

/// Cleans up after a failure. The Reduction's buffers are freed once the transport has released
/// them. If it cannot, they are leaked, and the result tells the caller to keep the vectors alive.
void Worker::abandon(Request& request) noexcept {
  const std::exception_ptr error = failure_.error();
  if (!transport_->let_go()) {
    collective::keep_forever(std::move(request.exchange));
    const auto in_flight = std::make_shared<InFlight>(nullptr, nullptr, request.context());
    in_flight->fail(error, transport_);
    request.result = {device_, in_flight, {}, {}};
  }
  fail(request, error);
}

Report Worker::report_of(const Request& request) {
  Report report;
  report.algorithm = to_text(request.call.algorithm);
  report.enforced = request.call.enforces;
  report.zeros = request.zeros;
  report.fused = request.fused != nullptr;
  report.planned = request.planned;
  report.step = request.step;
  report.bytes_sent = traffic_.sent - request.bytes_sent_before;
  report.waits = messenger_.waits().seconds();
  request.phases.describe(report);
  return report;
}

}  // namespace byzccl
