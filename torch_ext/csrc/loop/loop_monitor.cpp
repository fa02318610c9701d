// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_monitor.hpp"

#include <unistd.h>

#include <c10/util/ScopeExit.h>
#include <c10/util/Type.h>
#include <c10/util/flat_hash_map.h>
#include <torch/optim/optimizer.h>

#include <algorithm>
#include <atomic>
#include <cstdio>
#include <cstdlib>
#include <limits>
#include <numeric>
#include <ranges>
#include <typeinfo>
#include <utility>

#include <byzccl/subgroups.hpp>
#include "csrc/health/suspects/rule_traits.hpp"
#include "csrc/health/variables.hpp"
#include "csrc/recovery/members.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/ddp/step_statistics.hpp"
#include "torch_ext/csrc/ddp/watch_schedule.hpp"
#include "torch_ext/csrc/tensor/digests.hpp"
#include "torch_ext/csrc/tensor/on_cuda.hpp"

namespace byzccl::torch {
namespace {

constexpr std::chrono::seconds kMailTimeout{2};

/// Returns whether the process is destroying its static objects, so that those of torch and CUDA
/// may be gone. That is known only for the objects that existed at the first call.
bool is_exiting() {
  static std::atomic<bool> has_begun = false;
  static const struct Sentinel {
    ~Sentinel() { has_begun = true; }
  } kSentinel;
  return has_begun;
}

/// The process in which a replica has ended with damage, and could not throw. Otherwise it is 0.
std::atomic<pid_t>& failed_process() {
  static std::atomic<pid_t> process = 0;
  return process;
}

/// It runs after the program's exit handlers and static destructors, so it cuts none of them off.
[[gnu::destructor]] void exit_for_damage() {
  if (failed_process() != getpid()) return;
  static_cast<void>(std::fflush(nullptr));
  std::_Exit(FaultyDeviceError::kExitCode);
}

Warning failure_of(const std::exception& error, const health::Ranks& ranks) {
  std::string type = c10::demangle(typeid(error).name());
  type.erase(0, type.rfind(':') + 1);
  std::vector<int> blamed;
  if (const auto* const loss = dynamic_cast<const TransportError*>(&error))
    blamed = JobRanks(ranks.job_ranks).of_each(loss->suspects());
  std::string text = type + ": " + message_of(error);
  std::ranges::replace(text, '\n', ' ');
  return health::make_warning("step-failed", {{"error", text}}, std::nullopt, std::move(blamed));
}

/// It is empty if the weights cannot be read.
std::string hash_of_weights(const NamedTensors& parameters) {
  std::vector<at::Tensor> tensors;
  try {
    for (const auto& [name, tensor] : parameters) {
      if (tensor.defined()) tensors.push_back(tensor.detach());
    }
    return std::to_string(digests({digests(tensors)}).item<std::int64_t>());
  } catch (const std::exception&) {  // The first check reports a lasting error.
    return "";
  }
}

health::Ranks ranks_of(LoopJob& job, const Communicator& communicator) {
  const CommunicatorOptions& options = communicator.options();
  std::vector<int> numbers(communicator.size());
  std::ranges::iota(numbers, 0);
  const auto lowest = [&communicator] { return communicator.members()->ranks.front(); };
  return {.job_ranks = JobRanks(options.job_ranks).of_each(numbers),
          .own = communicator.rank(),
          .machine = [&job, reads_all = communicator.rank() ==
                                        0](int rank) { return job.machine(rank, reads_all); },
          .lowest = communicator.survival() ? std::function<int()>(lowest) : [] { return 0; },
          .per_row = options.ranks_per_voter * options.parts,
          .subgroups = subgroups_of(options, communicator.size()).subgroups};
}

}  // namespace

LoopMonitor::LoopMonitor(const Replica& replica, const DataParallelOptions& options)
    : Driver(ranks_of(replica.job, replica.communicator), options.enforce),
      replica_(replica),
      compress_(options.compress),
      on_faulty_device_(options.on_faulty_device),
      on_suspect_(options.on_suspect),
      model_(replica.parameters, replica.buffers, replica.reducer, replica.precision.state(),
             replica.communicator.rank() % replica.communicator.options().parts),
      updates_(*this, replica.parameters, !options.discards_non_finite),
      checks_(
          *this, replica.job, replica.communicator, model_, [this] { return can_exclude(); },
          [this](const WrongCollective& wrong) { wrong_collectives_.push_back(wrong); }),
      outliers_(std::make_shared<health::Outliers>(
          outliers_job(options.momentum),
          health::checked_options(options.watch, replica.hook.rule()))) {
  watch(outliers_);
  follow({std::shared_ptr<void>(), &replica.hook.non_finite_gradients()});
  const LoopJob& job = replica.job;
  const health::Ranks& ranks = monitor().ranks();
  replica.hook.keep_steps_for_monitor();
  const int voters = ranks.size() / ranks.per_row / ranks.subgroups;
  Rule measuring =
      Rule::parse(concat("guarded_mean(f=", health::tolerated(replica.hook.rule(), voters), ")"));
  measuring.threshold = std::min(options.watch.threshold, std::numeric_limits<double>::max());
  replica.hook.measure(options.measure_every, measuring);

  const std::shared_ptr<TimedStore> store = job.timed_store("monitor");
  monitor().reporter().connect(store, job.timed_store("mailbox", kMailTimeout), /*reads=*/false);
  const health::Settings& settings = job.settings();
  monitor().preset(settings);
  try {
    monitor().open_log(job.log());
  } catch (const std::filesystem::filesystem_error& error) {
    throw Error("the run log cannot be opened: " + health::error_text(error));
  }
  monitor().reporter().start_log();
  monitor().configure(settings);
  if (job.shared_log())
    monitor().reporter().tell(
        {"log-shared", {}, {{"shared", *job.shared_log()}, {"own", *job.log()}}});
  const auto increment = [&](const std::string& key) { return store->increment(key); };
  for (const Warning& each :
       health::compare_variables(*store, increment, ranks.own_job_rank(), ranks.size())) {
    monitor().reporter().say(each);
  }
  checks_.begin_step(0);
  job.warnings()->record_in(&monitor().reporter());  // last: only the destructor undoes it
}

LoopMonitor::~LoopMonitor() { replica_.job.warnings()->record_in(nullptr); }

std::set<int> LoopMonitor::ignored() const {
  const std::vector<int> rows = replica_.hook.ignored();
  return {rows.begin(), rows.end()};
}

health::Outliers::Job LoopMonitor::outliers_job(double momentum) const {
  Communicator& communicator = replica_.communicator;
  const auto ignore = [this](const std::set<int>& rows) {
    const std::set<int> already = ignored();
    for (const int row : rows) {
      if (!already.contains(row)) replica_.hook.exclude_faulty(row, std::ssize(rows));
    }
  };
  const auto lost = [&communicator] {
    return communicator.survival() ? communicator.lost() : std::vector<int>();
  };
  return {.voters = health::voters_of(monitor().ranks(), momentum, lost),
          .is_relative = replica_.is_recipe,
          .store = replica_.job.timed_store("self-reports", health::SelfReports::kStoreLimit),
          .ignored = [this] { return ignored(); },
          .ignore = ignore};
}

void LoopMonitor::log(const Warning& warning, health::Level level) {
  if (level >= health::Level::kWarning) replica_.job.warnings()->show(warning);
}

/// If a thread is still at work, it or a later one takes the new requests.
void LoopMonitor::deliver_mail() {
  const std::lock_guard lock(mail_mutex_);
  if (mail_.valid() && mail_.wait_for(std::chrono::seconds(0)) != std::future_status::ready) return;
  mail_ = std::async(std::launch::async,
                     [log = monitor().reporter().shared_log()] { log->deliver_mail(); });
}

bool LoopMonitor::can_exclude() const {
  const health::Ranks& ranks = monitor().ranks();
  const int voters = ranks.size() / ranks.per_row;
  return !is_captured_ && monitor().settings().trusts_ranks &&
         health::can_exclude(replica_.hook.rule(), voters, ignored(), voters, ranks.subgroups);
}

bool LoopMonitor::exclude(int row) {
  const health::Ranks& ranks = monitor().ranks();
  const int voters = ranks.size() / ranks.per_row;
  return !is_captured_ &&  // The replays of a CUDA graph would not follow.
         health::can_exclude(replica_.hook.rule(), row, ignored(), voters, ranks.subgroups) &&
         replica_.hook.exclude_faulty(row, voters);
}

void LoopMonitor::include(int row) {
  if (!is_captured_) replica_.hook.include_faulty(row);
}

health::Metrics LoopMonitor::metrics() {
  health::Metrics all = Driver::metrics();
  for (const auto& [name, value] : checks_.metrics()) all[name] += value;
  return all;
}

void LoopMonitor::resume(const health::Counters& counters, bool has_loaded) {
  Driver::resume(counters, has_loaded);
  outliers_->forget_steps();
  model_.forget_optimizers();
  checks_.restart();
}

health::Stalls::Loop LoopMonitor::stall_loop() {
  if (is_captured_) return {};
  const auto check_now = [this] {
    const bool can_check = checks_.are_running() && checks_.repairs();
    if (can_check) checks_.follow_suspect();
    return can_check;
  };
  return {.search = [this] { return is_closed_ ? std::nullopt : checks_.search(); },
          .check_now = check_now};
}

/// The first update shows the optimizers.
bool LoopMonitor::knows_start() {
  constexpr std::int64_t kMostPassesOfUpdate = 64;
  return knows_start_ = updates_.is_guarded() || passes_ > kMostPassesOfUpdate;
}

void LoopMonitor::on_faulty_device(const health::Verdict& verdict) {
  if (on_faulty_device_) on_faulty_device_(verdict);
}

/// The other groups of the job have the same variable.
std::filesystem::path LoopMonitor::own_log(const std::filesystem::path& path) {
  const int first = std::ranges::min(monitor().ranks().job_ranks);
  if (first == 0 || !replica_.job.is_log_of_environment()) return path;
  return std::filesystem::path(path).replace_extension(
      concat(".rank", first, path.extension().string()));
}

void LoopMonitor::check_open() const {
  BYZCCL_CHECK(!is_closed_, "the RobustDataParallel is closed");
}

void LoopMonitor::before_backward(bool captures) {
  check_open();
  if (captures) return note_capture();
  is_exiting();  // The replica exists by now, even if it is a static object.
  const LoopChecks::Pause pause(checks_);
  updates_.before_step(steps());
  checks_.before_pass(steps());
  began_ = {steps(), health::unix_time(), is_captured_ ? std::nullopt : updates_.count()};
  // The weights may be loaded after the constructor.
  if (passes_++ == 0 && monitor().settings().on_fault == OnFault::kThrowIfDamaged &&
      monitor().reporter().log().is_open()) {
    start_.weights = hash_of_weights(replica_.parameters);
  }
  act();
}

void LoopMonitor::act() {
  before_pass();
  outliers_->act(monitor());
}

void LoopMonitor::call_on_suspect() {
  while (const std::optional<health::RankRecord> suspect = outliers_->take_new_suspect()) {
    if (on_suspect_) on_suspect_(*suspect);
  }
}

void LoopMonitor::note_capture() {
  BYZCCL_CHECK(outliers_->options().policy != health::WatchOptions::Policy::kIgnore,
               "a CUDA graph cannot capture a step with the policy kIgnore, because its replays "
               "would not follow that");
  const bool is_monitored = replica_.job.log() || monitor().settings().on_fault != OnFault::kWarn;
  if (is_monitored) monitor().reporter().tell({"replays-unseen"});
}

void LoopMonitor::after_backward(bool captures) {
  is_captured_ |= captures;
  updates_.note_reduction();
  if (captures) return updates_.note_capture();
  const std::int64_t step = steps() - 1;
  {
    const LoopChecks::Pause pause(checks_);
    checks_.inspect(began_);
    // Among replays, the ranks see the same steps only if they wait for the device.
    const health::Settings& settings = monitor().settings();
    take_steps(is_captured_ && (settings.verify_every > 0 || settings.on_fault != OnFault::kWarn ||
                                outliers_->options().throws_on_excess));
    checks_.collect(step);
    if (!is_in_closure_) checks_.repair();
    if (checks_.verifier() != nullptr && monitor().ranks().subgroups == 1) {
      const auto before = std::exchange(suspects_, outliers_->unconfirmed(monitor()));
      if (!std::ranges::includes(before, suspects_)) checks_.follow_suspect();
    }
    monitor().reporter().end_findings(step);
  }
  checks_.begin_step(step + 1);
  call_on_suspect();
}

void LoopMonitor::fetch_steps(bool all) {
  const auto [reductions, count] = replica_.hook.take_steps_for_monitor(all);
  // A failed step has no report, and the program may have loaded other counts into the hook.
  if (!is_captured_) first_report_ = steps() - count;
  for (const auto& each : reductions) untaken_.emplace_back(first_report_ + each->step, each);
}

void LoopMonitor::take_steps(bool all) {
  static_assert(WatchSchedule::kUnreadSteps == 1, "all that a save has read must be due by now");
  fetch_steps(all);
  for (const auto& [number, reduction] : std::exchange(untaken_, {})) take_step(number, *reduction);
  last_taken_ = std::max<std::int64_t>(steps() - 1, 0);
}

void LoopMonitor::take_step(std::int64_t number, const StepReport& reduction) {
  const auto details = [&](std::size_t) {
    health::ReductionDetails made{std::nullopt, reduction.deviating_parameter,
                                  reduction.bucket_names};
    if (const auto& own = reduction.own)
      made.not_finite = {own->parameter, own->bucket, own->parameters};
    return made;
  };
  if (reduction.report.check.is_wrong()) note_wrong_sum(number, reduction.report);
  updates_.note_report(number, reduction.report);
  // Only the last call of take_steps() tells between which checks a replay has run.
  const std::int64_t replays = is_captured_ ? std::max<std::int64_t>(number - last_taken_, 0) : 0;
  after_reduction({number, {&reduction.report}}, details, replays);
}

void LoopMonitor::note_wrong_sum(std::int64_t step, const Report& report) {
  CheckedResult in_job = report.check;
  in_job.differing_ranks = JobRanks(monitor().ranks().job_ranks).of_each(in_job.differing_ranks);
  const at::ScalarType type =
      compress_.value_or(replica_.reducer.managed().front().second.scalar_type());
  wrong_collectives_.push_back(
      {step, "byzccl.all_reduce", concat("ranks 0-", replica_.communicator.size() - 1),
       std::string(c10::getDtypeNames(type).first), report.d, report.check.differing_ranks,
       "the all-reduce of the gradients has failed its check: " + in_job.reason(),
       !wrong_collectives_.empty()});
}

void LoopMonitor::note_failure(const std::exception& error) noexcept {
  if (is_closed_ || dynamic_cast<const FaultyDeviceError*>(&error) != nullptr) return;
  try {
    monitor().reporter().record_failure(failure_of(error, monitor().ranks()));
  } catch (...) {  // The program gets the first error.
  }
}

std::int64_t LoopMonitor::guard_update() {
  std::vector<at::Tensor> parameters;
  parameters.reserve(replica_.parameters.size());
  for (const auto& [name, parameter] : replica_.parameters) parameters.push_back(parameter);
  updates_.guard(parameters, steps());
  updates_.end_update(steps());
  return updates_.non_finite();
}

bool LoopMonitor::step(::torch::optim::Optimizer& optimizer) {
  const std::vector<at::Tensor> parameters = before_update(optimizer);
  // Any other gradient may overflow on this rank alone, and is left to the guard.
  const auto is_reduced = [this](const at::Tensor& each) { return replica_.reducer.has(each); };
  const bool skips = replica_.precision.skips(parameters, is_reduced);
  if (!skips) {
    clip(optimizer, parameters);
    updates_.guard(parameters, steps());
  }
  updates_.end_update(steps(), skips);
  if (!skips) optimizer.step();
  after_update(optimizer, /*has_closure=*/false, /*has_stepped=*/!skips);
  return !skips;
}

/// A repair waits for the end of the update, because a line search would undo it with its own
/// copies of the parameters.
at::Tensor LoopMonitor::step(::torch::optim::Optimizer& optimizer,
                             const std::function<at::Tensor()>& closure) {
  BYZCCL_CHECK(closure, "the closure is empty");
  BYZCCL_CHECK(!replica_.precision.scales(),
               "an update with a closure cannot be skipped, as float16 requires: use bfloat16");
  const std::vector<at::Tensor> parameters = before_update(optimizer);
  is_in_closure_ = true;
  const auto at_end = c10::make_scope_exit([this] { is_in_closure_ = false; });
  bool is_repeated = false;
  at::Tensor loss = optimizer.step([&] {
    at::Tensor own = closure();
    clip(optimizer, parameters);
    updates_.guard(parameters, steps(), std::exchange(is_repeated, true));
    return own;
  });
  updates_.end_update(steps());
  after_update(optimizer, /*has_closure=*/true, /*has_stepped=*/true);
  return loss;
}

std::vector<at::Tensor> LoopMonitor::before_update(::torch::optim::Optimizer& optimizer) {
  check_open();
  note_optimizer(optimizer);
  model_.before_update(optimizer);
  std::vector<at::Tensor> parameters;
  ska::flat_hash_set<const void*> seen;  // Module::parameters() repeats a tied weight.
  for (const auto& group : optimizer.param_groups()) {
    seen.reserve(seen.size() + group.params().size());
    for (const at::Tensor& each : group.params()) {
      if (seen.insert(each.unsafeGetTensorImpl()).second) parameters.push_back(each);
    }
  }
  return parameters;
}

/// An unreduced gradient differs between the ranks, so it must not change the others' factor.
void LoopMonitor::clip(const ::torch::optim::Optimizer& optimizer,
                       const std::vector<at::Tensor>& parameters) const {
  if (!replica_.precision.clips()) return;
  if (!has_warned_of_unreduced_) return replica_.precision.clip(parameters);
  ska::flat_hash_set<const void*> unreduced;
  for (const auto& [name, each] : model_.unreduced(optimizer))
    unreduced.insert(each.unsafeGetTensorImpl());
  std::vector<at::Tensor> common, own;
  for (const at::Tensor& each : parameters)
    (unreduced.count(each.unsafeGetTensorImpl()) > 0 ? own : common).push_back(each);
  replica_.precision.clip(common);
  replica_.precision.clip(own);
}

void LoopMonitor::after_update(::torch::optim::Optimizer& optimizer, bool has_closure,
                               bool has_stepped) {
  const bool is_last =
      model_.after_update(optimizer, has_closure || checks_.needs_model(), has_stepped);
  const std::optional<std::string> obstacle =
      has_warned_of_obstacle_ || is_known(optimizer) ? std::nullopt : model_.obstacle();
  if (obstacle) {
    has_warned_of_obstacle_ = true;
    const health::Json values{{"optimizer", type_name(optimizer)}, {"reason", *obstacle}};
    monitor().take("optimizers", health::NotCovered{
                                     "the state of " + type_name(optimizer),
                                     health::Notice{"optimizer-unreadable", std::nullopt, values}});
  }
  if (is_capturing(replica_.communicator.device())) return;
  if (has_closure) checks_.repair();
  if (is_last) checks_.after_update();
}

void LoopMonitor::note_optimizer(::torch::optim::Optimizer& optimizer) {
  constexpr std::size_t kMostNames = 3;
  if (!knows_start_ && monitor().settings().on_fault == OnFault::kThrowIfDamaged) {
    start_.options += type_name(optimizer);
    for (const auto& group : optimizer.param_groups()) {
      try {
        start_.options += concat(" ", group.params().size(), ":", group.options().get_lr());
      } catch (const c10::Error&) {  // The options of another optimizer need not have a rate.
      }
    }
  }
  if (has_warned_of_unreduced_ || replica_.communicator.size() == 1) return;
  auto names = std::ranges::to<std::vector>(model_.unreduced(optimizer) | std::views::keys);
  if (names.empty()) return;
  has_warned_of_unreduced_ = true;
  const std::string more =
      names.size() > kMostNames ? concat(" and ", names.size() - kMostNames, " more") : "";
  names.resize(std::min(names.size(), kMostNames));
  monitor().reporter().tell({"parameters-outside-model",
                             std::nullopt,
                             {{"optimizer", type_name(optimizer)},
                              {"names", health::join(names, ", ") + more},
                              {"case", "c++"}}});
}

void LoopMonitor::poll() {
  check_open();
  const LoopChecks::Pause pause(checks_);
  take_steps(/*all=*/true);
  report_guard();
  monitor().reporter().end_findings(steps() - 1);
  call_on_suspect();
  act();
}

std::vector<health::RankRecord> LoopMonitor::suspects() {
  if (outliers_->suspicion().is_blind())
    monitor().reporter().tell(
        {.code = "no-distances", .values = {{"rule", outliers_->rule()}}, .is_local = true});
  return outliers_->suspects(monitor());
}

std::vector<health::RankRecord> LoopMonitor::ranks() { return outliers_->records(monitor()); }

void LoopMonitor::release(int rank) {
  replica_.hook.include_faulty(rank);  // Unlike include(), it throws after a capture.
  for (const int member : Driver::release(rank, steps())) checks_.release(member, steps());
}

bool LoopMonitor::check_model(std::chrono::milliseconds timeout) {
  check_open();
  BYZCCL_CHECK(timeout.count() > 0, "the timeout must be positive, got ", timeout.count(), " ms");
  BYZCCL_CHECK(!is_capturing(replica_.communicator.device()),
               "check_model() cannot run in a CUDA graph's capture");
  const LoopChecks::Pause pause(checks_);
  take_steps(/*all=*/true);
  const bool is_sound = checks_.check_model(steps(), timeout);
  handle_faulty_devices();
  monitor().stop_if_damaged();
  return is_sound;
}

std::optional<std::int64_t> LoopMonitor::before_save(bool is_certain) {
  const std::int64_t update = updates_.count().value_or(steps());
  const auto sums = [this](bool /*may_wait*/) {  // The rest of the state needs that wait too.
    fetch_steps(/*all=*/true);
    health::Saves::Sums all;
    for (const auto& [number, each] : untaken_) all.emplace_back(number, each->report.check);
    return all;
  };
  return Driver::before_save(
      {steps(), update, is_certain}, [this] { return checks_.search(/*is_last=*/true); }, sums);
}

std::string LoopMonitor::state() {
  const std::optional<std::int64_t> wrong = before_save(/*is_certain=*/false);
  health::Saved saved = monitor().saved();
  if (!saved.wrong_collective_step) saved.wrong_collective_step = wrong;
  const health::Json updates = is_captured_ ? health::Json() : health::Json(updates_.count());
  return health::json_text(health::joined(
      saved, {{"optimizer_steps", updates}, {"has_optimizer", model_.has_optimizer()}}));
}

health::Json LoopMonitor::parse_state(const std::optional<std::string>& state) {
  if (!state) return {{"optimizer_steps", 0}};
  health::Json json = health::parse_json(*state);
  const health::Json& updates = health::field(json, "optimizer_steps");
  BYZCCL_CHECK(json.is_object() && (updates.is_null() ||
                                    (updates.is_number_unsigned() && updates <= INT64_MAX / 2)),
               "the archive's record of health is malformed");
  json.get<health::Saved>();
  return json;
}

void LoopMonitor::load(std::int64_t steps, const health::Json& state) {
  const auto saved = state.get<health::Saved>();
  first_step_ = steps - replica_.hook.begun();
  last_taken_ = steps;
  untaken_.clear();
  first_report_ = steps - replica_.hook.take_steps_for_monitor(/*all=*/false).second;
  updates_.resume(steps,
                  health::field(state, "optimizer_steps").get<std::optional<std::int64_t>>());
  monitor().load(steps, saved);
  if (health::field(state, "has_optimizer") == true) checks_.expect_optimizer();
  if (!is_closed_) checks_.begin_step(steps);
}

void LoopMonitor::close(bool may_stop, bool has_failed) {
  if (std::exchange(is_closed_, true)) return;
  replica_.job.release_log();
  std::optional<Warning> error;
  // A stop by OnFault has an entry of its own.
  const bool is_stop =
      has_failed && !monitor().record().causes(monitor().settings().on_fault).empty();
  if (has_failed) {
    error = health::make_warning("step-failed",
                                 {{"error", "an exception has ended the training loop"}});
  }
  // After a failure, the device may be waiting for a collective that never ends.
  const bool may_wait = !has_failed && !replica_.hook.error() && !is_exiting();
  try {
    if (may_wait && passes_ > 0 && !is_capturing(replica_.communicator.device())) {
      const LoopChecks::Pause pause(checks_);
      take_steps(/*all=*/true);
      updates_.warn_if_unguarded();
      before_close();
      if (checks_.close(steps(), /*may_meet=*/may_stop)) handle_faulty_devices();
    }
  } catch (const std::exception& thrown) {
    monitor().close(failure_of(thrown, monitor().ranks()), /*is_stop=*/false, /*may_stop=*/false);
    throw;
  }
  try {
    monitor().close(error, is_stop, may_stop || may_wait);
  } catch (const FaultyDeviceError&) {
    if (may_stop) throw;
    failed_process() = getpid();
  }
}

}  // namespace byzccl::torch
