// SPDX-License-Identifier: MIT
#include "csrc/health/monitor.hpp"

#include <algorithm>
#include <utility>

namespace byzccl::health {
namespace {

constexpr std::int64_t kNoEnd = INT64_MAX;

template <class... Cases>
struct Overloaded : Cases... {
  using Cases::operator()...;
};
template <class... Cases>
Overloaded(Cases...) -> Overloaded<Cases...>;

}  // namespace

Monitor::Monitor(Host& host, Ranks ranks)
    : host_(host),
      ranks_(std::move(ranks)),
      reporter_(host, ranks_, settings_, record_, [this] { verdicts_.repeat_verdicts(); }),
      verdicts_(host, ranks_, settings_, record_, reporter_),
      checks_(
          host, ranks_, record_, reporter_, verdicts_,
          [this](const std::string& source, const Finding& finding) { take(source, finding); }) {}

void Monitor::configure(Settings settings) {
  settings_ = std::move(settings);
  verdicts_.check_exclude_file();
}

void Monitor::open_log(const std::optional<std::filesystem::path>& path) {
  reporter_.begin_run(path, has_stopped_ || has_refused_save_);
  if (path && ranks_.speaks() && reporter_.counts.checks == 0) verdicts_.read_earlier_runs();
}

std::vector<Verdict> Monitor::before_action() {
  verdicts_.flush();
  has_warned_of_save_ = false;
  return verdicts_.unhandled();
}

void Monitor::allow_damage(std::int64_t step) {
  if (allowances_++ == 0) allowed_.emplace_back(step, kNoEnd);
}

void Monitor::end_allowance(std::int64_t step) {
  constexpr std::size_t kKeptBlocks = 128;  // A finding arrives within a few steps.
  if (--allowances_ > 0) return;
  allowed_.back().second = step;
  if (allowed_.back().first >= step) allowed_.pop_back();
  if (allowed_.size() > kKeptBlocks) allowed_.pop_front();
}

bool Monitor::allows_damage(std::int64_t step) const {
  return std::ranges::any_of(allowed_,
                             [&](const auto& x) { return x.first <= step && step < x.second; });
}

std::vector<Standing> Monitor::causes() const {
  std::vector<Standing> all = record_.causes(settings_.on_fault);
  if (is_damage_allowed())
    std::erase_if(all, [](const Standing& each) { return each.verdict.outcome == "damage"; });
  return all;
}

void Monitor::act(bool may_stop) {
  const std::vector<Standing> causes = this->causes();
  if (!causes.empty() && may_stop) stop(causes, /*is_save=*/false);
  has_stopped_ = has_refused_save_ = false;
}

void Monitor::stop_if_damaged(bool is_save) {
  std::vector<Standing> causes = this->causes();
  std::erase_if(causes, [](const Standing& each) { return !each.is_damage; });
  if (!causes.empty()) stop(causes, is_save);
}

void Monitor::stop_save(Notice notice, const char* outcome) {
  Standing cause = verdicts_.standing_of_damage(notice.step.value_or(reporter_.step()), notice);
  cause.verdict.outcome = outcome;
  if (!has_refused_save_) reporter_.tell_own_damage(std::move(notice));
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
    if (!std::ranges::contains(lines, line)) lines.push_back(line);
    verdicts.push_back(each.verdict);
  }
  const std::optional<Moment> clean = record_.clean();
  const bool is_first = !has_stopped_ && !has_refused_save_;
  (is_save ? has_refused_save_ : has_stopped_) = true;
  if (is_first) {
    const std::int64_t step = std::ranges::max(verdicts, {}, &Verdict::step).step;
    host_.before_stop(step);
    reporter_.write("stopped", {{"step", step}, {"outcome", outcome}});
  }
  const std::string text = join(lines, "\n");
  const std::optional<std::int64_t> step = clean ? std::optional(clean->step) : std::nullopt;
  if (outcome == "device") throw FaultyDeviceError(text, verdicts, step);
  if (outcome == "collective") throw CollectiveError(text, verdicts, step);
  throw DamagedModelError(text, verdicts, step);
}

void Monitor::close(const std::optional<Warning>& error, bool is_stop, bool may_stop) {
  const auto end = [&] {
    if (error && !is_stop) reporter_.log_last_error(*error);
    verdicts_.flush();
    reporter_.end_run(error || has_stopped_ || has_refused_save_);
  };
  try {
    const std::vector<Standing> causes = this->causes();
    if (may_stop && !error && !has_stopped_ && !causes.empty()) stop(causes, /*is_save=*/false);
  } catch (...) {
    end();
    throw;
  }
  end();
}

void Monitor::take(const std::string& source, const Finding& finding, bool is_of_subgroup) {
  const Overloaded cases{
      [&](const Entry& entry) { reporter_.write(entry.event, entry.fields); },
      [&](const Notice& given) {
        Notice notice = given;
        notice.is_local |= is_of_subgroup && ranks_.speaks_for_subgroup();
        reporter_.tell(notice);
      },
      [&](const Passed& passed) { record_.note(source, passed); },
      [&](const Failed& failed) {
        record_.note(source, failed);
        for (const int rank : failed.ranks) record_.note_error(ranks_.job_ranks.at(rank));
        if (failed.notice) reporter_.tell(*failed.notice, failure_fields(failed.is_proof));
      },
      [&](const Damaged& damage) {
        const std::string& owner = damage.source.empty() ? source : damage.source;
        if (!allows_damage(damage.step)) return verdicts_.take_damage(owner, damage);
        const bool is_new =
            !std::ranges::contains(record_.failing(/*only_with_proof=*/true), owner);
        take(owner, Failed{damage.step, is_new && !damage.is_logged ? std::optional(damage.notice)
                                                                    : std::nullopt});
      },
      [&](const Distrusted& found) { verdicts_.distrust(source, found); },
      [&](const NotCovered& gap) {
        record_.note(source, gap);
        if (!gap.notice && gap.what.empty()) return;
        const Notice plain{"not-covered", reporter_.step(), {{"what", gap.what}}, {}, gap.what};
        reporter_.tell(gap.notice.value_or(plain), reporter_.coverage());
      },
      [&](const CleanUntil& limit) {
        checks_.correct_clean([&] { record_.limit(limit.moments); });
      },
      [&](const Revoked& revoked) { checks_.correct_clean([&] { record_.revoke(revoked.step); }); },
      [&](const WrongResult& wrong) { verdicts_.take_wrong_result(wrong); },
      [&](const CheckArrived& check) {
        reporter_.note_step(check.step);
        record_.note_trial(check.has_error);
      },
      [&](const DiagnosedElsewhere& found) {
        const int own = ranks_.speaks() ? 0 : kNoRank;
        const Ranks among{std::vector(found.rank + 1, found.job_rank), own,
                          [&](int) { return found.machine; }};
        // This group may have passed the step in which the other one has had the error.
        if (std::holds_alternative<Failed>(
                evidence_of(found.step, {{found.rank, found.diagnosis}})))
          checks_.correct_clean([&] { record_.revoke(found.step); });
        verdicts_.publish(found.step, {{found.rank, found.diagnosis}}, {}, among);
      },
      [&](const Withdrawn& withdrawn) { verdicts_.withdraw(withdrawn.step, withdrawn.job_rank); },
      [&](const Missed& missed) { checks_.miss(missed); },
  };
  std::visit(cases, finding);
}

void Monitor::take_all(const std::string& source, const Findings& findings, bool is_of_subgroup) {
  for (const Finding& finding : findings) take(source, finding, is_of_subgroup);
}

Saved Monitor::saved() const { return record_.saved(host_.counters()); }

void Monitor::warn_of_save() {
  const bool speaks = ranks_.speaks();
  const bool is_affected = verdicts_.is_faulty(ranks_.own) || (verdicts_.has_shards() && speaks);
  const std::int64_t clean = record_.clean().value_or(Moment{-1}).step;
  const auto is_recent = [&](const Verdict& each) { return each.step >= clean; };
  const bool has_device = is_affected && std::ranges::any_of(record_.faulty(), is_recent);
  const bool is_wrong = record_.wrong_since() && speaks;
  const bool is_damaged = !record_.damage().empty() && speaks;
  if (!(has_device || is_wrong || is_damaged) || std::exchange(has_warned_of_save_, true)) return;
  const char* const cause = is_wrong ? "wrong collective" : "damaged model";
  reporter_.say("saving-after-fault", {{"who", ranks_.name({ranks_.own})},
                                       {"cause", has_device ? "faulty device" : cause},
                                       {"restart", reporter_.advice(has_device)}});
}

void Monitor::warn_of_load(const Saved& saved) {
  std::vector<std::string> late;
  for (const auto& [machine, step] : saved.faulty) {
    if (!saved.clean || step > saved.clean->step) late.push_back(machine.text());
  }
  if (!late.empty()) {
    reporter_.tell({"loading-after-fault",
                    std::nullopt,
                    {{"hosts", join(late, ", ")}, {"restart", restart_advice(saved.clean, true)}}});
  }
  if (saved.wrong_collective_step) {
    reporter_.tell({"loading-after-wrong-collective",
                    std::nullopt,
                    {{"since", saved.wrong_collective_step},
                     {"restart", restart_advice(saved.clean, false)}}});
  }
}

void Monitor::load(std::int64_t step, const Saved& saved) {
  // This comes first, because any entry with a step would place the run elsewhere.
  reporter_.log_load(step, saved);
  warn_of_load(saved);
  resume(saved);
}

void Monitor::resume(const Saved& saved, bool has_other_ranks) {
  record_.resume(saved, has_other_ranks);
  allowed_.assign(is_damage_allowed() ? 1 : 0, {0, kNoEnd});  // A load renumbers the steps.
  checks_.resume();
  host_.resume(saved.counters, /*has_loaded=*/!has_other_ranks);
  verdicts_.warn_of_present(saved.faulty);
}

void Monitor::regroup(Ranks ranks) {
  std::swap(ranks_, ranks);  // The old functions end last, because that may run Python.
  verdicts_.release_collective();
  resume(saved(), /*has_other_ranks=*/true);
}

}  // namespace byzccl::health
