// SPDX-License-Identifier: MIT
// The monitor's handling of findings, checks and checkpoints. monitor_verdicts.cpp has that of
// verdicts on devices, and monitor_log.cpp that of the run log.

#include "csrc/health/monitor.hpp"

#include <algorithm>
#include <utility>

namespace byzccl::health {
namespace {

template <class... Cases>
struct Overloaded : Cases... {
  using Cases::operator()...;
};
template <class... Cases>
Overloaded(Cases...) -> Overloaded<Cases...>;

}  // namespace

Monitor::Monitor(Host& host, Ranks ranks) : host_(host), ranks_(std::move(ranks)) {
  for (const char* const name :
       {"checks", "missed_checks", "damaged_replicas", "wrong_collectives", "checks_ended"}) {
    counts_[name] = 0;
  }
}

std::vector<Verdict> Monitor::before_action() {
  flush();
  has_warned_of_save_ = false;
  const std::vector<Verdict> faulty = record_.faulty();
  std::erase_if(unhandled_, [&](const Verdict& x) { return std::ranges::count(faulty, x) == 0; });
  return unhandled_;
}

void Monitor::note_handled(const Verdict& verdict) { std::erase(unhandled_, verdict); }

void Monitor::act(bool may_stop) {
  const std::vector<Standing> causes = record_.causes(settings_.on_fault);
  if (!causes.empty() && may_stop) stop(causes, /*is_save=*/false);
  has_stopped_ = has_refused_save_ = false;
}

void Monitor::stop_if_damaged(bool is_save) {
  std::vector<Standing> causes = record_.causes(settings_.on_fault);
  std::erase_if(causes, [](const Standing& each) { return !each.is_damage; });
  if (!causes.empty()) stop(causes, is_save);
}

void Monitor::stop_save(Notice notice, const char* outcome) {
  Standing cause = standing_of_damage(notice.step.value_or(step_), notice);
  cause.verdict.outcome = outcome;
  tell_own_damage(std::move(notice));
  stop({cause}, /*is_save=*/true);
}

void Monitor::stop(const std::vector<Standing>& causes, bool is_save) {
  // The job stops with the first of these that applies, because it says most about the cause.
  std::string outcome;
  for (const char* const each : {"damage", "collective", "device"}) {
    if (std::ranges::any_of(causes, [&](const Standing& x) { return x.verdict.outcome == each; }))
      outcome = each;
  }
  std::vector<std::string> lines;
  std::vector<Verdict> verdicts;
  for (const Standing& each : causes) {
    if (each.verdict.outcome != outcome) continue;
    const std::string line = Warning{each.code, each.said, {}, each.verdict.step}.text();
    if (std::ranges::count(lines, line) == 0) lines.push_back(line);
    verdicts.push_back(each.verdict);
  }
  const std::optional<Moment> clean = record_.clean();
  const bool is_first = !has_stopped_ && !has_refused_save_;
  (is_save ? has_refused_save_ : has_stopped_) = true;
  if (is_first) {
    const std::int64_t step = std::ranges::max(verdicts, {}, &Verdict::step).step;
    host_.before_stop(step);
    write("stopped", {{"step", step}, {"outcome", outcome}});
  }
  const std::string text = join(lines, "\n");
  const std::optional<std::int64_t> step = clean ? std::optional(clean->step) : std::nullopt;
  if (outcome == "device") throw FaultyDeviceError(text, verdicts, step);
  if (outcome == "collective") throw CollectiveError(text, verdicts, step);
  throw DamagedModelError(text, verdicts, step);
}

void Monitor::take(const std::string& source, const Finding& finding, bool is_of_subgroup) {
  const Overloaded cases{
      [&](const Entry& entry) { write(entry.event, entry.fields); },
      [&](const Notice& given) {
        Notice notice = given;
        notice.is_local |= is_of_subgroup && ranks_.speaks_for_subgroup();
        tell(notice);
      },
      [&](const Passed& passed) { record_.note(source, passed); },
      [&](const Failed& failed) {
        record_.note(source, failed);
        for (const int rank : failed.ranks) record_.note_error(ranks_.job_ranks.at(rank));
        if (failed.notice) tell(*failed.notice, {{"failed", true}});
      },
      [&](const Damaged& damage) {
        take_damage(damage.source.empty() ? source : damage.source, damage);
      },
      [&](const Distrusted& found) { distrust(source, found); },
      [&](const NotCovered& gap) {
        record_.note(source, gap);
        if (!gap.notice && gap.what.empty()) return;
        const Notice plain{"not-covered", step_.load(), {{"what", gap.what}}, {}, gap.what};
        tell(gap.notice.value_or(plain), coverage());
      },
      [&](const CleanUntil& limit) { correct_clean([&] { record_.limit(limit.moments); }); },
      [&](const Revoked& revoked) { correct_clean([&] { record_.revoke(revoked.step); }); },
      [&](const WrongResult& wrong) { take_wrong_result(wrong); },
      [&](const CheckArrived& check) {
        step_ = check.step;
        record_.note_trial(check.has_error);
      },
      [&](const DiagnosedElsewhere& found) {
        const int own = ranks_.speaks() ? 0 : kNoRank;
        const Ranks among{std::vector(found.rank + 1, found.job_rank), own,
                          [&](int) { return found.machine; }};
        // This group may have passed the step in which the other one has had the error.
        if (std::holds_alternative<Failed>(
                evidence_of(found.step, {{found.rank, found.diagnosis}})))
          correct_clean([&] { record_.revoke(found.step); });
        publish(found.step, {{found.rank, found.diagnosis}}, {}, among);
      },
      [&](const Withdrawn& withdrawn) { withdraw(withdrawn.step, withdrawn.job_rank); },
      [&](const Missed& missed) { miss(missed); },
  };
  std::visit(cases, finding);
}

void Monitor::take_all(const std::string& source, const Findings& findings, bool is_of_subgroup) {
  for (const Finding& finding : findings) take(source, finding, is_of_subgroup);
}

Verdict Monitor::blank_verdict(std::int64_t step, const std::string& outcome,
                               const std::string& reason) const {
  Verdict verdict{.step = step, .outcome = outcome, .reason = reason};
  verdict.not_covered = record_.not_covered();
  if (const std::optional<Moment> clean = record_.clean()) {
    verdict.last_clean_step = clean->step;
    verdict.last_clean_time = clean->time;
    verdict.last_clean_optimizer_step = clean->optimizer_step;
  }
  return verdict;
}

void Monitor::take_damage(const std::string& source, const Damaged& damage) {
  record_.note(source, Failed{damage.step});
  if (record_.damage().count(source) > 0) return;
  if (!damage.is_logged) tell(damage.notice, {{"failed", true}});
  record_.note_damage(source, standing_of_damage(damage.step, damage.notice));
  host_.watch_saves();
}

Standing Monitor::standing_of_damage(std::int64_t step, const Notice& notice) const {
  const Warning warning = worded(notice);
  return {blank_verdict(step, "damage", warning.seen), warning.code, warning.said,
          /*stops=*/false, /*is_damage=*/true};
}

void Monitor::distrust(const std::string& source, const Distrusted& found) {
  bool is_kept = false;
  for (const int rank : found.identified)
    is_kept |=
        !(settings_.enforces && settings_.trusts_ranks && host_.exclude(rank / ranks_.per_row));
  const Notice notice{"distrusted-device", found.step, {{"who", ranks_.name(found.ranks)}}};
  if (is_kept || finds_shards()) return take_damage(source, {found.step, notice});
  // The other ranks' checks vouch for a job in which all such gradients are excluded.
  const bool is_excluded = found.identified.size() == found.ranks.size();
  record_.note(source, is_excluded ? Evidence(Passed{found.step}) : Evidence(Failed{found.step}));
}

bool Monitor::finds_shards() {
  if (!has_shards_ && host_.has_shards()) has_shards_ = true;
  return has_shards_;
}

void Monitor::correct_clean(const std::function<void()>& change) {
  const std::optional<Moment> before = record_.clean();
  change();
  if (record_.clean() != before && checked_) write_check(*checked_);
}

void Monitor::take_wrong_result(const WrongResult& wrong) {
  const bool is_first_kept = !wrong.is_contained && !record_.wrong_since();
  if (is_first_kept) host_.watch_saves();
  if (!wrong.is_contained) record_.note_wrong_data(wrong.step);
  Verdict verdict = blank_verdict(wrong.step, "collective", wrong.reason);
  verdict.operator_name = wrong.operator_name;
  verdict.differing_ranks = wrong.job_ranks;
  Notice notice = wrong.notice;
  notice.key = Json::array({wrong.notice.key, continuations_});
  const bool was_due =
      tell(notice, joined(verdict_fields(verdict), {{"failed", !wrong.is_contained}}));
  if (!was_due && !wrong.stops && !is_first_kept) return;
  record_.uphold(kNoRank,
                 {verdict, notice.code, worded(notice).said, wrong.stops, !wrong.is_contained});
}

bool Monitor::tell(const Notice& notice, Json more) {
  const Message& message = message_of(notice.code);
  const std::string event = notice.is_only_warning ? "" : message.event;
  const bool due = is_due(message.repeat, ++occurrences_[{notice.code, json_text(notice.key)}]);
  const Warning warning = due ? worded(notice) : Warning();
  const Level level = notice.level.value_or(message.level);
  log_->warnings().note(notice.code);
  if (due && level != Level::kSilent && (notice.is_local || ranks_.speaks())) {
    host_.log(warning, level);
    const bool has_entry = (!event.empty() && ranks_.speaks()) || is_event_of_subgroup(event);
    if (level >= Level::kWarning && !has_entry) {
      keep(warning);
      if (has_steps_ || notice.is_local) pass_on_warnings();
    }
  }
  if (event == "ended") {
    counts_["checks_ended"] = 1;
    more["metrics"] = metrics();
  }
  if (event.empty() || (!due && notice.fields.empty())) return due;
  if (!notice.job_ranks.empty()) more["job_ranks"] = notice.job_ranks;
  const Json fields{
      {"step", notice.step}, {"code", notice.code}, {"said", warning.said}, {"seen", warning.seen}};
  write(event, joined(joined(fields, more), notice.fields));
  return due;
}

Warning Monitor::worded(const Notice& notice) const {
  return make_warning(notice.code, joined({{"restart", advice(false)}}, notice.values), notice.step,
                      notice.job_ranks, host_.language());
}

std::string Monitor::advice(bool has_device) const {
  const std::int64_t reductions = host_.reductions_per_update();
  const std::optional<Moment> clean = record_.clean();
  return restart_advice(clean, has_device) + unit_of_steps(clean, reductions) +
         rarity(record_.rare_fault(settings_.verify_every)) +
         caveat(join(record_.not_covered(), "; "));
}

Json Monitor::coverage() const {
  const std::vector<std::string> gaps = record_.not_covered();
  return gaps.empty() ? Json() : Json{{"unseen", join(gaps, "; ")}};
}

void Monitor::note_repair(std::int64_t step, int rank, const std::string& place) {
  ++counts_["damaged_replicas"];
  record_.note_error(ranks_.job_ranks.at(rank));
  tell({"replica-repaired",
        step,
        {{"place", place}, {"who", ranks_.name({rank})}},
        {{"rank", rank / ranks_.per_row}, {"heals", true}}});
}

void Monitor::note_check(const std::optional<Moment>& moment, std::int64_t delay) {
  longest_delay_ = std::max(longest_delay_, delay);
  if (moment) record_.note_moment(*moment);
}

bool Monitor::take_inspection(const std::string& source, std::int64_t step,
                              const Findings& findings, bool is_extra) {
  step_ = step;
  bool has_passed = false;
  for (const Finding& finding : findings) {
    const auto* const passed = std::get_if<Passed>(&finding);
    const bool is_pass = passed != nullptr && passed->step == step;
    has_passed |= is_pass;
    if (!is_extra || !is_pass) take(source, finding);
    if (std::holds_alternative<Distrusted>(finding))
      has_passed |= std::ranges::count(record_.failing(), source) == 0;
  }
  return has_passed;
}

void Monitor::miss_inspections(const std::vector<std::string>& sources, const Missed& missed) {
  step_ = missed.step;
  for (const std::string& source : sources) record_.note(source, NotCovered{.blocks = true});
  miss(missed);
}

void Monitor::conclude(std::int64_t step, const Evidence& devices,
                       const std::vector<std::string>& inspections) {
  record_.note(kDevices, devices);
  std::vector<std::string> required = inspections;
  required.emplace_back(kDevices);
  const Record::Outcome outcome = record_.conclude(required);
  // An inspection was missed.
  if (outcome == Record::Outcome::kNotCovered && std::holds_alternative<Passed>(devices)) return;
  if (misses_ > 0) tell({"checks-resumed", step});
  if (step != checked_) ++counts_["checks"];
  checked_ = step;
  outcome_ = outcome;
  misses_ = 0;
  write_check(step);
}

/// It warns of a new cause, and of the 10th, 100th, ... miss.
void Monitor::miss(const Missed& missed) {
  const std::int64_t total = ++counts_["missed_checks"];
  const std::string checks =
      ++misses_ == 1 ? "a check was" : concat(misses_, " checks in a row were");
  const bool is_new = std::exchange(why_missed_, missed.reason) != missed.reason && misses_ == 1;
  Notice notice{"check-missed",
                missed.step,
                {{"checks", checks}, {"reason", missed.reason}, {"case", missed.cause}},
                {{"metrics", metrics()}}};
  if (!is_new && !is_due(Repeat::kTenfold, total)) notice.level = Level::kSilent;
  tell(notice);
}

bool Monitor::release_collective() {
  const bool was_wrong = record_.standing().count(kNoRank) > 0 || record_.wrong_since();
  record_.withdraw(kNoRank);
  record_.accept_damage();
  if (was_wrong || !record_.damage().empty()) ++continuations_;
  return continuations_ > 0;
}

Metrics Monitor::metrics() const {
  const Metrics of_sources = host_.metrics();
  Metrics all;
  const auto add = [&](const std::string& name, auto value) {
    all["byzccl/" + name] += static_cast<double>(value);
  };
  const std::vector<Verdict> verdicts = record_.verdicts();
  const Moment clean = record_.clean().value_or(Moment{-1});
  add("faulty_devices", std::ranges::count(verdicts, "device", &Verdict::outcome));
  add("transient_devices", std::ranges::count(verdicts, "transient", &Verdict::outcome));
  add("last_clean_step", clean.step);
  add("last_clean_optimizer_step", clean.optimizer_step.value_or(-1));
  add("alarms", log_->warnings().alarms());
  for (const auto& [name, count] : counts_) add(name, count);
  for (const auto& [name, value] : of_sources) add(name, value);
  return all;
}

Saved Monitor::saved() const {
  Counters counters = host_.counters();
  Saved state = record_.saved();
  state.counters.swap(counters);
  return state;
}

void Monitor::warn_of_save() {
  const bool speaks = ranks_.speaks();
  const bool is_affected = is_faulty(ranks_.own) || (has_shards_ && speaks);
  const std::int64_t clean = record_.clean().value_or(Moment{-1}).step;
  const auto is_recent = [&](const Verdict& each) { return each.step >= clean; };
  const bool has_device = is_affected && std::ranges::any_of(record_.faulty(), is_recent);
  const bool is_wrong = record_.wrong_since() && speaks;
  const bool is_damaged = !record_.damage().empty() && speaks;
  if (!(has_device || is_wrong || is_damaged) || std::exchange(has_warned_of_save_, true)) return;
  const char* const cause = is_wrong ? "wrong collective" : "damaged model";
  say("saving-after-fault", {{"who", ranks_.name({ranks_.own})},
                             {"cause", has_device ? "faulty device" : cause},
                             {"restart", advice(has_device)}});
}

void Monitor::warn_of_load(const Saved& saved) {
  std::vector<std::string> late;
  for (const auto& [machine, step] : saved.faulty) {
    if (!saved.clean || step > saved.clean->step) late.push_back(machine.text());
  }
  if (!late.empty()) {
    tell({"loading-after-fault",
          std::nullopt,
          {{"hosts", join(late, ", ")}, {"restart", restart_advice(saved.clean, true)}}});
  }
  if (saved.wrong_collective_step) {
    tell({"loading-after-wrong-collective",
          std::nullopt,
          {{"since", saved.wrong_collective_step},
           {"restart", restart_advice(saved.clean, false)}}});
  }
}

void Monitor::load(std::int64_t step, const Saved& saved) {
  log_load(step, saved);  // first, because any entry with a step would place the run elsewhere
  warn_of_load(saved);
  resume(saved);
}

void Monitor::resume(const Saved& saved, bool has_other_ranks) {
  record_.resume(saved, has_other_ranks);
  checked_.reset();
  host_.resume(saved.counters, /*has_loaded=*/!has_other_ranks);
  warn_of_present(saved.faulty);
}

void Monitor::regroup(Ranks ranks) {
  std::swap(ranks_, ranks);  // The old functions end last, because that may run Python.
  release_collective();
  resume(saved(), /*has_other_ranks=*/true);
}

}  // namespace byzccl::health
