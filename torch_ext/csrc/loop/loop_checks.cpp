// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_checks.hpp"

#include <c10/util/ScopeExit.h>

#include <algorithm>
#include <cmath>
#include <utility>

#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/replicas/own_errors.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"

namespace byzccl::torch {
namespace {

constexpr std::chrono::seconds kMeetingStoreTimeout{5};
/// Linux takes the times of files from a coarse clock, which is behind by less than this.
constexpr double kFileClockLag = 0.02;

std::int64_t count_calls(const VerifiedOperators::Calls& calls) {
  std::int64_t total = 0;
  for (const auto& [name, count] : calls) total += count;
  return total;
}

double verified_share(const VerifiedOperators& counts) {
  return counts.verified_bytes / std::max(1.0, counts.verified_bytes + counts.other_bytes);
}

std::string summary_of(const VerifiedOperators& counts) {
  return concat(count_calls(counts.verified), " operators were verified, with ",
                std::lround(100 * verified_share(counts)), " % of the operands' bytes");
}

std::string remedy_for(const std::string& kind) {
  return kind == replicas::kUnseenBackward
             ? "Run all steps on the thread that has made the RobustDataParallel"
             : "Pass custom operators that are pure to byzccl::torch::declare_pure()";
}

}  // namespace

LoopChecks::Pause::Pause(LoopChecks& checks) : checks_(checks) {
  if (checks_.pauses_++ == 0 && checks_.verifier_) checks_.verifier_->pause(true);
}

LoopChecks::Pause::~Pause() {
  if (--checks_.pauses_ == 0 && checks_.verifier_) checks_.verifier_->pause(false);
}

LoopChecks::LoopChecks(replicas::Driver& driver, const LoopJob& job,
                       const Communicator& communicator, LoopModel& model,
                       std::function<bool()> can_exclude,
                       std::function<void(const WrongCollective&)> note_wrong)
    : monitor_(driver.monitor()),
      communicator_(communicator),
      model_(model),
      driver_(driver),
      can_exclude_(std::move(can_exclude)),
      note_wrong_(std::move(note_wrong)),
      repair_store_(job.store("repair")),
      meeting_store_(job.timed_store("meeting", kMeetingStoreTimeout)),
      meetings_(meeting_store_.get(),
                [this](const std::string& key) { return meeting_store_->increment(key); }),
      replicas_(model.held(), {}) {
  if (!job.verify()) return;
  VerifierOptions options = *job.verify();
  options.is_default = job.settings().verifies_by_default;
  verifier_ = std::make_unique<Verifier>(std::move(options));
  verifier_->connect(job.store("verify"), communicator.rank(), communicator.size(),
                     communicator.options().job_ranks);
}

health::Metrics LoopChecks::metrics() const {
  return {{"wrong_collectives", static_cast<double>(periodic_.wrong_collectives())},
          {"damaged_replicas", static_cast<double>(replicas_.damaged_replicas())}};
}

health::Inspection LoopChecks::values_inspection() {
  using health::DamageJudge;
  auto made = health::typed_inspection<replicas::FiniteValues::Report, DamageJudge::Merged>(
      health::kFiniteValues,
      [this](std::int64_t, std::string&) { return values_.report(monitor_, model_.saved()); },
      [](const auto& reports, const FetchDetails&) { return DamageJudge::merge(reports); },
      [this](std::int64_t step, const auto& merged) {
        return values_.judge(monitor_, step, merged, repairs());
      });
  made.is_in_model_check = true;
  made.ruin = [this](std::int64_t step, const std::string& merged) {
    return DamageJudge::ruin(monitor_, step, health::from_text<DamageJudge::Merged>(merged));
  };
  return made;
}

/// The confirmation happens in step(), so a loop without that call must have undone any
/// perturbation of its parameters by the end of the backward pass.
health::Inspection LoopChecks::replicas_inspection() {
  using Merged = replicas::ReplicaInspection::Merged;
  auto made = health::typed_inspection<replicas::ReplicaInspection::Report, Merged>(
      health::kReplicas,
      [this](std::int64_t step, std::string& details) {
        const replicas::ReplicaInspection::Model model{.parameters = model_.held(),
                                                       .buffers = model_.buffers(),
                                                       .has_others = !model_.buffers().empty(),
                                                       .is_in_pass = true};
        return replicas_.report(monitor_, step, model, details);
      },
      [this](const auto& reports, const FetchDetails& fetch) {
        return replicas_.merge(monitor_, reports, fetch);
      },
      [this](std::int64_t step, const Merged& merged) {
        return replicas_.judge(monitor_, step, merged, model_.has_optimizer(), /*can_repair=*/true);
      });
  made.is_in_model_check = true;
  made.confirmation = &replicas_.confirmation();
  made.confirm = [this](const std::optional<std::string>& text) {
    return replicas_.confirm(monitor_, text.transform(health::from_text<Merged>),
                             /*can_repair=*/true);
  };
  return made;
}

health::Inspections LoopChecks::inspections() {
  std::vector all{values_inspection(), driver_.lost_updates(), driver_.known_faults()};
  if (communicator_.size() > 1) all.push_back(replicas_inspection());
  return {monitor_, std::move(all), message_of, /*is_incomplete=*/model_.obstacle().has_value()};
}

replicas::PeriodicChecks::Loop LoopChecks::loop() {
  return {.monitor = monitor_,
          .verifier = *verifier_,
          .inspections = [this] { return inspections(); },
          .can_exclude = [this] { return can_exclude_(); },
          .remedy = remedy_for,
          .summary = [this] { return summary_of(verifier_->operators()); },
          .may_miss_first_pass = true};  // That check observes the constructing thread.
}

replicas::ModelCheck LoopChecks::model_check(std::int64_t step) {
  using Work = replicas::ModelCheck::Work;
  replicas::ModelCheck call{
      .monitor = monitor_,
      .meetings = meetings_,
      .member = {monitor_, communicator_.lost()},
      .step = step,
      .occasion = concat(restarts_, "/", step, "/"),
      .results = std::nullopt,
      .inspections = [this] { return inspections(); },
      .unverified = [](const Work& work) { work(); },  // The caller has a Pause.
      .repairs = [this] { return repairs(); },
      .repair = [this] { repair(); },
      .out_of_turn =
          [this](bool is_final, const Work& work) {
            replicas_.begin_out_of_turn(is_final);
            const auto at_end = c10::make_scope_exit([this] { replicas_.end_out_of_turn(); });
            work();
          },
      .awaits_update = [this] { return model_.has_any(&OptimizerHandles::awaits_write_back); },
      .sees_all =
          [this] { return !model_.obstacle() && !model_.has_any(&OptimizerHandles::has_copies); },
      .search = [this] { return search(/*is_last=*/true); }};
  if (verifier_) {
    call.results.emplace(replicas::ModelCheck::Results{
        .verifier = *verifier_,
        .post = [this] { return verifier_->post_collected(); },
        .outstanding = [this] { return verifier_->outstanding(); },
        .take_posted = [this, step] { read_results(step - 1, /*posted=*/true); }});
  }
  return call;
}

bool LoopChecks::needs_model() const {
  if (is_verified_ || replicas_.awaits_confirmation()) return true;
  return verifier_ && verifier_->outstanding() != Outstanding::kNothing;
}

bool LoopChecks::repairs() const {
  return monitor_.settings().enforces && communicator_.size() > 1;
}

void LoopChecks::begin_step(std::int64_t step) {
  if (verifier_) is_verified_ = verifier_->begin_step(step);
}

/// The first report tells the values with which a replica has begun from later damage. Without
/// periodic checks, it would come only with the damage.
void LoopChecks::before_pass(std::int64_t step) {
  if (std::exchange(knows_origins_, true) || verifier_ || communicator_.size() == 1) return;
  inspections().only([](const auto& each) { return each.name == health::kReplicas; }).report(step);
}

void LoopChecks::follow_suspect() {
  if (verifier_) periodic_.follow_suspect(loop());
}

void LoopChecks::restart() {
  if (verifier_) periodic_.restart(loop());
  is_verified_ = false;
  knows_origins_ = false;
  ++restarts_;
  values_.after_load();
  values_.resume();
  replicas_.after_load();
}

void LoopChecks::inspect(const health::Moment& began) {
  try {
    if (is_verified_) attach_reports(began);
  } catch (const std::exception& error) {
    verifier_->give_up("a check has failed: " + message_of(error));
  }
}

void LoopChecks::attach_reports(const health::Moment& began) {
  health::Moment moment = began;
  moment.time = std::max(began.time.value_or(0), health::unix_time() - kFileClockLag);
  const VerifiedOperators seen = verifier_->current();
  std::vector<std::string> unseen;
  if (seen.in_backward == 0) unseen.emplace_back(replicas::kUnseenBackward);
  if (seen.other_bytes > seen.verified_bytes) unseen.emplace_back(replicas::kUnseenBytes);
  auto reports = periodic_.inspect(loop(), began.step, /*is_verified=*/true);
  if (reports) {
    reports->is_extra |= std::exchange(expects_optimizer_, false) && !model_.has_optimizer();
    health::NotCovered gap{.key = "any"};
    if (began.step > 0 && !model_.has_optimizer()) {
      gap.what = "the optimizer's state";
      // The step of a run's first entry tells the log's readers where that run has resumed.
      gap.notice = health::Notice{"not-covered", began.step, {{"what", gap.what}}, {}, gap.what};
    }
    monitor_.take("optimizers", gap);
  }
  replicas::PeriodicChecks::attach(
      loop(), {.moment = moment,
               .unseen = std::pair(unseen, unseen.empty() ? "" : summary_of(seen)),
               .reports = reports ? &*reports : nullptr});
}

void LoopChecks::collect(std::int64_t step) {
  if (verifier_) read_results(step, /*posted=*/false);
}

void LoopChecks::read_results(std::int64_t step, bool posted) {
  const replicas::PeriodicChecks::Loop own = loop();
  const VerifierResults results = replicas::PeriodicChecks::collect(
      own, posted ? std::nullopt : std::optional(step), communicator_.lost());
  verdicts_.insert(verdicts_.end(), results.verdicts.begin(), results.verdicts.end());
  try {
    periodic_.take(own, step, results);
    if (replicas_.confirmation().is_overdue(step)) inspections().confirm();
  } catch (const std::exception& error) {
    verifier_->give_up("a check has failed: " + message_of(error));
  }
  for (const WrongCollective& wrong : results.collectives) note_wrong_(wrong);
}

void LoopChecks::after_update() {
  if (!replicas_.awaits_confirmation()) return;
  const Pause pause(*this);
  if (meetings_.confirm({monitor_, communicator_.lost()}, inspections())) repair();
}

void LoopChecks::repair() {
  std::vector<replicas::RepairPlan> plans = replicas_.take_repairs();
  const auto wanted = std::ranges::find_if(plans, [this](const replicas::RepairPlan& each) {
    return (each.donors.at(0) - communicator_.rank()) % communicator_.options().parts == 0;
  });
  if (wanted == plans.end()) return;
  const Pause pause(*this);
  replicas::RepairedTensors tensors = replicas_.repairable(model_.held());
  tensors[wanted->also.emplace_back("the optimizers' common state")] = model_.common_state();
  const std::optional<std::string> error = replicas::repair(
      communicator_, repair_store_, *wanted, tensors, model_.buffers(), replicas_.scales());
  model_.note_repair();
  if (error && wanted->wanted.contains(communicator_.rank()))
    monitor_.reporter().say("repair-failed", {{"error", *error}},
                            {monitor_.ranks().own_job_rank()});
}

std::optional<health::Damage> LoopChecks::search(bool is_last) {
  const Pause pause(*this);
  try {
    return values_.search(monitor_, model_.saved());
  } catch (const std::exception& error) {  // Otherwise the next check reports a lasting error.
    if (is_last) monitor_.reporter().say("model-not-searched", {{"error", message_of(error)}});
    return std::nullopt;
  }
}

bool LoopChecks::check_model(std::int64_t step, std::chrono::milliseconds timeout) {
  const Pause pause(*this);
  // A rank that has died since the last step is dropped only in the next one.
  if (communicator_.survival())
    timeout = std::min<std::chrono::milliseconds>(timeout, communicator_.options().timeout);
  const auto answer = model_check(step).check(timeout);
  if (answer.has_value()) return *answer;
  if (!communicator_.survival()) throw replicas::failed_model_check(answer.error());
  monitor_.checks().miss({step, answer.error().reason});
  return false;
}

/// A release ends the check that the rank has begun, so all ranks begin that one again.
void LoopChecks::release(int rank, std::int64_t step) {
  if (!verifier_) return;
  verifier_->release(rank);
  if (!is_verified_) return;
  verifier_->restart();
  begin_step(step);
}

bool LoopChecks::close(std::int64_t step, bool may_meet) {
  const Pause pause(*this);
  replicas::ModelCheck call = model_check(step);
  call.may_meet = [may_meet] { return may_meet; };
  const bool has_met = call.close();
  inspections().before_close();
  if (verifier_) {
    is_verified_ = false;
    verifier_->end_step(/*wait=*/true);
    replicas::tell_own_errors(monitor_, *verifier_);
  }
  return has_met;
}

}  // namespace byzccl::torch
