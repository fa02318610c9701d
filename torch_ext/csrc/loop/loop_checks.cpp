// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/loop/loop_checks.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/health/inspections/earlier_runs.hpp"
#include "torch_ext/csrc/common/message_of.hpp"
#include "torch_ext/csrc/replicas/own_errors.hpp"
#include "torch_ext/csrc/replicas/repair.hpp"

namespace byzccl::torch {
namespace {

using health::field;
using health::Json;

constexpr const char* kOperatorsSource = "operators";
constexpr const char* kUnseenBackward = "the backward pass";
constexpr const char* kUnseenBytes = "most of the operands' bytes";
constexpr std::chrono::seconds kMeetingStoreTimeout{5};
/// The time for which a rank waits for the others, which have all just reduced their gradients.
constexpr std::chrono::seconds kConfirmationTime{20};
/// The time within which all ranks must close to search their models together, and that for the
/// search.
constexpr std::chrono::seconds kClosingTime{2};
constexpr std::chrono::seconds kSearchTime{60};
/// If no update follows within so many reductions, the first comparison stands.
constexpr std::int64_t kMostUnconfirmedSteps = 256;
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

/// Ranks with equal texts share one object, so that a large job parses few.
class ParsedTexts {
 public:
  const Json& parse(std::string_view text) {
    const auto [place, is_new] = known_.try_emplace(std::string(text));
    if (is_new) place->second = health::parse_json(text);
    return place->second;
  }

 private:
  std::map<std::string, Json> known_;
};

/// An attachment has two parts, of which healthy replicas differ only in the first.
std::pair<std::string_view, std::string_view> split_lines(std::string_view text) {
  const std::size_t end = std::min(text.find('\n'), text.size());
  return {text.substr(0, end), text.substr(std::min(end + 1, text.size()))};
}

}  // namespace

LoopChecks::Pause::Pause(LoopChecks& checks) : checks_(checks) {
  if (checks_.pauses_++ == 0 && checks_.verifier_) checks_.verifier_->pause(true);
}

LoopChecks::Pause::~Pause() {
  if (--checks_.pauses_ == 0 && checks_.verifier_) checks_.verifier_->pause(false);
}

LoopChecks::LoopChecks(health::Monitor& monitor, const LoopJob& job,
                       const Communicator& communicator, LoopModel& model,
                       health::LostUpdates& lost_updates, std::function<bool()> can_exclude,
                       std::function<void(const WrongCollective&)> note_wrong)
    : monitor_(monitor),
      communicator_(communicator),
      model_(model),
      lost_updates_(lost_updates),
      can_exclude_(std::move(can_exclude)),
      note_wrong_(std::move(note_wrong)),
      repair_store_(job.store("repair")),
      is_default_(job.settings().verifies_by_default),
      meetings_(job.timed_store("meeting", kMeetingStoreTimeout), communicator),
      replicas_(model.held(), communicator.options().parts) {
  if (!job.verify()) return;
  VerifierOptions options = *job.verify();
  options.is_default = is_default_;
  verifier_ = std::make_unique<Verifier>(std::move(options));
  verifier_->connect(job.store("verify"), communicator.rank(), communicator.size(),
                     communicator.options().job_ranks);
}

health::Metrics LoopChecks::metrics() const {
  return {{"wrong_collectives", static_cast<double>(wrong_collectives_)},
          {"damaged_replicas", static_cast<double>(replicas_.damaged_replicas())}};
}

std::vector<std::string> LoopChecks::names() const {
  std::vector<std::string> all{health::kFiniteValues, health::LostUpdates::kName,
                               health::kKnownFaults};
  if (communicator_.size() > 1) all.emplace_back(health::kReplicas);
  return all;
}

std::vector<std::string> LoopChecks::required() const {
  std::vector<std::string> all = names();
  if (model_.obstacle()) all.emplace_back("unreadable state");  // Nothing passes under this name.
  return all;
}

bool LoopChecks::needs_model() const {
  if (is_verified_ || unconfirmed_) return true;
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
  std::string details;
  report(step, {health::kReplicas}, details);
}

void LoopChecks::follow_suspect() {
  if (verifier_) verifier_->follow_suspect();
  wants_inspection_ = true;
}

void LoopChecks::restart() {
  if (verifier_) verifier_->restart();
  is_verified_ = false;
  period_ = -1;
  knows_origins_ = false;
  ++restarts_;
  unconfirmed_.reset();
  values_.after_load();
  values_.resume();
  replicas_.after_load();
}

Json LoopChecks::report(std::int64_t step, const std::vector<std::string>& inspections,
                        std::string& details) {
  Json reports;
  try {
    for (const std::string& name : inspections) {
      if (name == health::kFiniteValues) reports[name] = values_.report(monitor_, model_.saved());
      if (name == health::LostUpdates::kName) reports[name] = lost_updates_.report();
      if (name == health::kKnownFaults) reports[name] = health::KnownFaults::report(monitor_);
      if (name != health::kReplicas) continue;
      auto own = replicas_.report(monitor_, step, model_.held(), model_.buffers());
      reports[name] = std::move(own.hashes);
      details = std::move(own.details);
    }
  } catch (const std::exception& error) {  // A lack of memory, say, must not end the training.
    return message_of(error);
  }
  return reports;
}

Json LoopChecks::merge(const health::ReportsByRank& reports,
                       const std::vector<std::string>& inspections,
                       const FetchDetails& fetch) const {
  for (const auto& [rank, own] : reports) {
    if (own->is_object()) continue;
    return concat("the model of ", monitor_.ranks().name({rank}), " could not be inspected: ",
                  own->is_string() ? own->get<std::string>() : "no report has arrived");
  }
  Json merged;
  try {
    for (const std::string& name : inspections) {
      health::ReportsByRank parts;
      for (const auto& [rank, own] : reports) parts[rank] = &own->at(name);
      if (name == health::kFiniteValues) merged[name] = replicas::FiniteValues::merge(parts);
      if (name == health::LostUpdates::kName) merged[name] = health::LostUpdates::merge(parts);
      if (name == health::kKnownFaults) merged[name] = health::KnownFaults::merge(monitor_, parts);
      if (name == health::kReplicas) merged[name] = replicas_.merge(monitor_, parts, fetch);
    }
  } catch (const std::exception& error) {
    return "the reports on the model could not be compared: " + message_of(error);
  }
  return merged;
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
  Json topics = Json::object();
  if (seen.in_backward == 0) topics["unseen"][kUnseenBackward] = summary_of(seen);
  if (seen.other_bytes > seen.verified_bytes) topics["unseen"][kUnseenBytes] = summary_of(seen);
  std::string details;
  const std::int64_t period = began.step / monitor_.settings().verify_every;
  if (period != period_ || wants_inspection_) {
    topics["reports"] = report(began.step, names(), details);
    const bool lacks_state = std::exchange(expects_optimizer_, false) && !model_.has_optimizer();
    topics["extra"] = std::exchange(period_, period) == period || lacks_state;
    health::NotCovered gap{.key = "any"};
    if (began.step > 0 && !model_.has_optimizer()) {
      gap.what = "the optimizer's state";
      // The step of a run's first entry tells the log's readers where that run has resumed.
      gap.notice = health::Notice{"not-covered", began.step, {{"what", gap.what}}, {}, gap.what};
    }
    monitor_.take("optimizers", gap);
    wants_inspection_ = false;
  }
  verifier_->attach_with_details(health::json_text(moment) + "\n" + health::json_text(topics),
                                 std::move(details));
}

std::string LoopChecks::merge_attachments(const std::map<int, std::string>& texts,
                                          const FetchDetails& fetch) const {
  ParsedTexts parsed;
  health::ReportsByRank reports;
  Json merged{{"moment", nullptr}, {"extra", false}};
  bool has_reports = false;
  for (const auto& [rank, text] : texts) {
    const auto [moment, rest] = split_lines(text);
    if (merged["moment"].is_null()) merged["moment"] = health::parse_json(moment);
    const Json& topics = parsed.parse(rest);
    reports[rank] = &field(topics, "reports");
    has_reports |= !reports[rank]->is_null();
    if (field(topics, "extra") == true) merged["extra"] = true;
    for (const char* const what : {kUnseenBackward, kUnseenBytes}) {
      const Json& summary = field(field(topics, "unseen"), what);
      if (!summary.is_string()) continue;
      merged["unseen"][what]["ranks"].push_back(rank);
      merged["unseen"][what].emplace("summary", health::Json(summary));
    }
  }
  if (has_reports) {
    const Json& found = merged["reports"] = merge(reports, names(), fetch);
    if (is_default_ && found.is_string()) throw Error(found.get<std::string>());
  }
  return health::json_text(merged);
}

void LoopChecks::collect(std::int64_t step) {
  if (verifier_) read_results(step, /*posted=*/false);
}

void LoopChecks::read_results(std::int64_t step, bool posted) {
  const auto stops = [&] {
    // An observer has that policy only if the program has asked for it.
    const health::Settings& settings = monitor_.settings();
    return settings.enforces && settings.on_fault == OnFault::kThrowIfDamaged && !can_exclude_();
  };
  const auto merge_texts = [this](std::int64_t, const auto& texts, const auto& fetch) {
    return merge_attachments(texts, fetch);
  };
  const std::vector<int> lost = communicator_.lost();
  const VerifierResults results =
      posted ? verifier_->collect_posted(lost, merge_texts, nullptr, stops)
             : verifier_->collect_with_details(step, lost, merge_texts, nullptr, stops);
  try {
    take_results(step, results);
  } catch (const std::exception& error) {
    verifier_->give_up("a check has failed: " + message_of(error));
  }
  for (const WrongCollective& wrong : results.collectives) note_wrong_(wrong);
}

void LoopChecks::take_results(std::int64_t step, const VerifierResults& results) {
  const std::int64_t checked = results.step.value_or(step);
  const auto take = [this](const health::Finding& finding) {
    monitor_.take(kOperatorsSource, finding);
  };
  if (results.step) take(health::CheckArrived{checked, !results.passed});
  if (results.step && communicator_.size() == 1)
    take(health::NotCovered{health::kUncomparedTensors});
  std::vector<std::pair<std::int64_t, Json>> attachments;
  for (const auto& [attached, text] : results.attachments) {
    attachments.emplace_back(attached, health::parse_json(text));
    judge_unseen(attached, field(attachments.back().second, "unseen"));  // A verdict lists that.
  }
  wrong_collectives_ += std::ssize(results.collectives);
  for (const WrongCollective& wrong : results.collectives) take(replicas::wrong_collective(wrong));
  for (const WrongCollective& sum : results.improbable_sums)
    take(replicas::improbable_sum(sum.step, sum.reason));
  verdicts_.insert(verdicts_.end(), results.verdicts.begin(), results.verdicts.end());
  monitor_.verdicts().publish(checked, replicas::diagnoses_of(results), {}, monitor_.ranks());
  for (const auto& [attached, merged] : attachments) {
    monitor_.checks().note_check(field(merged, "moment").get<std::optional<health::Moment>>(),
                                 step - attached);
    if (const Json& reports = field(merged, "reports"); !reports.is_null())
      judge(attached, reports, field(merged, "extra") == true);
  }
  if (results.step) {
    take(health::Notice{
        "check-summary", checked, {{"summary", summary_of(verifier_->operators())}}});
    monitor_.take_all(kOperatorsSource,
                      collectives_.after_check(checked, verifier_->collectives(), is_default_));
  }
  for (const auto& devices : replicas::evidence_on_devices(results, checked, has_seen_passes_))
    monitor_.checks().conclude(checked, devices, required());
  if (!results.problem.empty()) {
    take(results.has_ended ? health::Finding(replicas::ended_checks(step, results.problem))
                           : replicas::missed_check(step, results.problem));
    replicas::tell_own_errors(monitor_, *verifier_);
  }
  if (unconfirmed_ && step - unconfirmed_->since >= kMostUnconfirmedSteps)
    confirm(unconfirmed_->merged);
}

/// It warns once of each thing that the checks have not seen.
void LoopChecks::judge_unseen(std::int64_t step, const Json& unseen) {
  has_seen_passes_ = !unseen.contains(kUnseenBackward);
  // The first check observes the constructing thread, which need not be the one that trains.
  if (is_default_ && step == 0 && !has_seen_passes_) return;
  for (const std::string what : {kUnseenBackward, kUnseenBytes}) {
    if (!unseen.contains(what) || !told_unseen_.insert(what).second) continue;
    const Json values{
        {"share", "little"},
        {"who", monitor_.ranks().name(unseen.at(what).at("ranks").get<std::vector<int>>())},
        {"unseen", what},
        {"summary", unseen.at(what).at("summary")},
        {"case", has_seen_passes_ ? "clean" : "unclean"},
        {"remedies", what == kUnseenBackward
                         ? "Run all steps on the thread that has made the RobustDataParallel"
                         : "Pass custom operators that are pure to byzccl::torch::declare_pure()"}};
    monitor_.take(kOperatorsSource, health::NotCovered{what});
    health::Notice notice{"operators-not-covered", step, values};
    if (is_default_ && has_seen_passes_) notice.level = health::Level::kInfo;
    monitor_.take(kOperatorsSource, health::NotCovered{.notice = notice});
  }
}

void LoopChecks::judge(std::int64_t step, const Json& merged, bool is_extra) {
  if (merged.is_string())
    return monitor_.checks().miss_inspections(names(),
                                              {step, merged.get<std::string>(), "inspection"});
  for (const std::string& name : names()) {
    const Json& own = merged.at(name);
    health::Findings findings;
    if (name == health::kFiniteValues) findings = values_.judge(monitor_, step, own, repairs());
    if (name == health::LostUpdates::kName) findings = lost_updates_.judge(step, own);
    if (name == health::kKnownFaults) findings = health::KnownFaults::judge(monitor_, step, own);
    if (name == health::kReplicas && needs_confirmation(own)) {
      unconfirmed_ = {step, own, unconfirmed_ ? unconfirmed_->since : step};
      const bool has_failed = std::ranges::count(monitor_.record().failing(), name) > 0;
      if (!has_failed) findings = {health::NotCovered{.blocks = true}};
    } else if (name == health::kReplicas) {
      unconfirmed_.reset();
      findings = replicas_.judge(monitor_, step, own);
    }
    monitor_.checks().take_inspection(name, step, findings, is_extra);
  }
}

/// A program may perturb the parameters on each rank for one pass, and restore them before the
/// update, as weight noise and sharpness-aware minimization do. It then changes several ranks or
/// many parameters, whereas a fault strikes in one place.
bool LoopChecks::needs_confirmation(const Json& merged) const {
  if (!model_.has_optimizer() || field(merged, "unequal").empty()) return false;
  const auto is_no_fault = [](const Json& finding) {
    return finding.at(0) == "tie" || finding.at(0) == "differs";
  };
  const std::size_t unequal = merged.at("unequal").size();
  const bool is_broad = unequal > 1 && 2 * unequal >= model_.parameters().size();
  const Json& findings = merged.at("findings");
  return is_perturbed_ || is_broad || std::any_of(findings.begin(), findings.end(), is_no_fault);
}

void LoopChecks::after_update() {
  if (!unconfirmed_) return;
  const Pause pause(*this);
  const std::int64_t step = unconfirmed_->step;
  const Json merged = meet(step, {health::kReplicas}, kConfirmationTime);
  if (merged.is_string()) {
    unconfirmed_.reset();
    const std::string why = "the replicas differed in a pass, and " + merged.get<std::string>();
    return monitor_.take(health::kReplicas, health::Missed{step, why});
  }
  is_perturbed_ |= field(merged.at(health::kReplicas), "unequal").empty();
  confirm(merged.at(health::kReplicas));
  repair();
}

void LoopChecks::confirm(const Json& merged) {
  const std::int64_t step = unconfirmed_->step;
  const health::Findings findings = replicas_.judge(monitor_, step, merged);
  unconfirmed_.reset();  // `merged` may be a part of it.
  monitor_.take_all(health::kReplicas, findings);
  if (const auto devices = monitor_.record().last_evidence(health::kDevices))
    monitor_.checks().conclude(step, *devices, required());
}

/// The ranks send the details only if the hashes of their replicas differ.
Json LoopChecks::meet(std::int64_t step, const std::vector<std::string>& inspections,
                      std::chrono::milliseconds timeout) {
  std::string details;
  const std::string own = health::json_text(report(step, inspections, details));
  const auto merge_posts = [&](const std::map<int, std::string>& posts) {
    ParsedTexts parsed;
    health::ReportsByRank reports;
    for (const auto& [rank, post] : posts) reports[rank] = &parsed.parse(split_lines(post).first);
    bool lacks_details = false;
    const Json merged = merge(reports, inspections, [&](int rank) {
      const bool has_details = posts.at(rank).find('\n') != std::string::npos;
      lacks_details |= !has_details;
      return has_details ? std::optional(split_lines(posts.at(rank)).second) : std::nullopt;
    });
    return lacks_details ? "" : health::json_text(merged);
  };
  try {
    const std::string occasion = concat(restarts_, "/", step, "/", inspections.front());
    std::string merged = meetings_.gather(occasion, own, merge_posts, timeout);
    if (merged.empty())
      merged = meetings_.gather(occasion, own + "\n" + details, merge_posts, timeout);
    return health::parse_json(merged);
  } catch (const Error& error) {
    return error.what();
  }
}

void LoopChecks::repair() {
  std::optional<replicas::RepairPlan> wanted = replicas_.take_repair();
  if (!wanted) return;
  const Pause pause(*this);
  replicas::RepairedTensors tensors = replicas_.repairable(model_.held());
  tensors[wanted->also.emplace_back("the optimizers' common state")] = model_.common_state();
  const std::optional<std::string> error =
      replicas::repair(communicator_, repair_store_, *wanted, tensors, model_.buffers());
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
  bool is_judged = false;
  try {
    is_judged = await_results(step, timeout);
  } catch (const Error& error) {
    replicas::tell_own_errors(monitor_, *verifier_);
    fail_check(step, error.what());
    return false;
  }
  if (!is_judged) replicas::tell_own_errors(monitor_, *verifier_);
  repair();
  std::optional<bool> has_passed = inspect_now(step, timeout, /*is_final=*/!repairs());
  if (repairs() && has_passed == false) {
    repair();
    has_passed = inspect_now(step, timeout, /*is_final=*/true);
  }
  const bool is_sound = has_passed == true &&
                        monitor_.record().causes(OnFault::kThrowIfDamaged).empty() &&
                        !model_.has_any(&OptimizerHandles::awaits_write_back);
  const bool has_seen_all = !model_.obstacle() && !model_.has_any(&OptimizerHandles::has_copies);
  if (is_judged && has_passed.has_value())
    monitor_.checks().note_judged(step, is_sound && has_seen_all);
  return is_sound;
}

void LoopChecks::fail_check(std::int64_t step, const std::string& reason) {
  if (!communicator_.survival()) throw Error("check_model() has failed, because " + reason);
  monitor_.take(health::kFiniteValues, health::Missed{step, reason});
}

bool LoopChecks::await_results(std::int64_t step, std::chrono::milliseconds timeout) {
  const auto greatest = [](const std::map<int, std::string>& posts) {
    return std::ranges::max_element(posts, {}, [](const auto& x) { return x.second; })->second;
  };
  const auto text_of = [](Outstanding value) { return concat(static_cast<int>(value)); };
  const std::string occasion = concat(restarts_, "/", step, "/", health::kFiniteValues);
  while (verifier_) {
    const std::string all =
        meetings_.gather(occasion, text_of(verifier_->post_collected()), greatest, timeout);
    if (all != text_of(Outstanding::kResults)) return all == text_of(Outstanding::kNothing);
    read_results(step - 1, /*posted=*/true);
  }
  return true;
}

/// It verifies no device, so it makes no step clean.
std::optional<bool> LoopChecks::inspect_now(std::int64_t step, std::chrono::milliseconds timeout,
                                            bool is_final) {
  std::vector<std::string> inspections{health::kFiniteValues};
  if (communicator_.size() > 1) inspections.emplace_back(health::kReplicas);
  const Json merged = meet(step, inspections, timeout);
  if (merged.is_string()) {
    fail_check(step, merged.get<std::string>());
    return std::nullopt;
  }
  const Json& values = merged.at(health::kFiniteValues);
  if (is_final)
    monitor_.take_all(health::kFiniteValues, replicas::FiniteValues::ruin(monitor_, step, values));
  bool has_passed = monitor_.checks().take_inspection(
      health::kFiniteValues, step, values_.judge(monitor_, step, values, repairs()), true);
  if (communicator_.size() > 1) {
    const auto findings = replicas_.judge(monitor_, step, merged.at(health::kReplicas), is_final);
    has_passed &= monitor_.checks().take_inspection(health::kReplicas, step, findings, true);
  }
  return has_passed;
}

bool LoopChecks::meet_at_close(std::int64_t step) {
  try {
    const auto ignore = [](const std::map<int, std::string>&) { return std::string(); };
    meetings_.gather(concat(restarts_, "/", step, "/close"), "here", ignore, kClosingTime);
  } catch (const Error&) {
    return false;
  }
  return true;
}

bool LoopChecks::search_together(std::int64_t step) {
  const Json merged = meet(step, {health::kFiniteValues}, kSearchTime);
  if (merged.is_string()) return false;
  monitor_.take_all(health::kFiniteValues,
                    replicas::FiniteValues::ruin(monitor_, step, merged.at(health::kFiniteValues)));
  return true;
}

/// A release ends the check that the rank has begun, so all ranks begin that one again.
void LoopChecks::release(int rank, std::int64_t step) {
  if (!verifier_) return;
  verifier_->release(rank);
  if (!is_verified_) return;
  verifier_->restart();
  begin_step(step);
}

/// It compares and repairs no replicas, because one rank may have loaded other weights to test
/// them.
bool LoopChecks::close(std::int64_t step, bool may_meet) {
  const Pause pause(*this);
  const auto is_ruined = [&] {
    return monitor_.record().damage().count(health::kFiniteValues) > 0;
  };
  const health::Settings& settings = monitor_.settings();
  const bool should_agree = settings.verify_every > 0 || settings.on_fault != OnFault::kWarn;
  bool has_met = may_meet && should_agree && !is_ruined() && meet_at_close(step);
  const bool is_over = monitor_.has_stopped();  // The run has had its verdict.
  bool is_judged = !is_over && (!verifier_ || verifier_->outstanding() == Outstanding::kNothing);
  try {
    if (!is_over && (has_met || communicator_.size() == 1))
      is_judged = await_results(step, kSearchTime);
  } catch (const Error&) {
    has_met = is_judged = false;
  }
  if (verifier_) {
    is_verified_ = false;
    verifier_->end_step(/*wait=*/true);
    replicas::tell_own_errors(monitor_, *verifier_);
  }
  if (!is_ruined() && !(has_met && search_together(step))) {
    if (const auto damage = search(/*is_last=*/true)) damage->report_last(monitor_, step);
  }
  if (is_judged) monitor_.checks().note_judged(step, /*has_passed=*/false);
  return has_met;
}

}  // namespace byzccl::torch
