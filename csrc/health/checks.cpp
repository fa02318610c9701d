// SPDX-License-Identifier: MIT
#include "csrc/health/checks.hpp"

#include <algorithm>
#include <utility>

namespace byzccl::health {

Checks::Checks(Host& host, const Ranks& ranks, Record& record, Reporter& reporter,
               const Verdicts& verdicts, Take take)
    : host_(host),
      ranks_(ranks),
      record_(record),
      reporter_(reporter),
      verdicts_(verdicts),
      take_(std::move(take)) {}

void Checks::note_check(const std::optional<Moment>& moment, std::int64_t delay) {
  longest_delay_ = std::max(longest_delay_, delay);
  if (moment) record_.note_moment(*moment);
}

bool Checks::take_inspection(const std::string& source, std::int64_t step, const Findings& findings,
                             bool is_extra) {
  reporter_.note_step(step);
  bool has_passed = false;
  for (const Finding& finding : findings) {
    const auto* const passed = std::get_if<Passed>(&finding);
    const bool is_pass = passed != nullptr && passed->step == step;
    has_passed |= is_pass;
    if (!is_extra || !is_pass) take_(source, finding);
    if (std::holds_alternative<Distrusted>(finding))
      has_passed |= !std::ranges::contains(record_.failing(), source);
  }
  return has_passed;
}

void Checks::miss_inspections(const std::vector<std::string>& sources, const Missed& missed) {
  reporter_.note_step(missed.step);
  for (const std::string& source : sources) record_.note(source, NotCovered{.blocks = true});
  miss(missed);
}

void Checks::miss(const Missed& missed) {
  const std::int64_t total = ++reporter_.counts.missed_checks;
  const std::string checks =
      ++misses_ == 1 ? "a check was" : concat(misses_, " checks in a row were");
  const bool is_new = std::exchange(why_missed_, missed.reason) != missed.reason && misses_ == 1;
  Notice notice{"check-missed",
                missed.step,
                {{"checks", checks}, {"reason", missed.reason}, {"case", missed.cause}},
                {{"metrics", reporter_.metrics()}}};
  if (!is_new && !is_due(Repeat::kTenfold, total)) notice.level = Level::kSilent;
  reporter_.tell(notice);
}

void Checks::conclude(std::int64_t step, const Evidence& devices,
                      const std::vector<std::string>& inspections) {
  record_.note(kDevices, devices);
  std::vector<std::string> required = inspections;
  required.emplace_back(kDevices);
  const Record::Outcome outcome = record_.conclude(required);
  // An inspection was missed.
  if (outcome == Record::Outcome::kNotCovered && std::holds_alternative<Passed>(devices)) return;
  if (misses_ > 0) reporter_.tell({"checks-resumed", step});
  if (step != checked_) ++reporter_.counts.checks;
  checked_ = step;
  outcome_ = outcome;
  misses_ = 0;
  write_check(step);
}

void Checks::correct_clean(const std::function<void()>& change) {
  const std::optional<Moment> before = record_.clean();
  change();
  if (record_.clean() != before && checked_) write_check(*checked_);
}

void Checks::write_check(std::int64_t step) {
  if (!reporter_.log().is_open()) return;
  Saved state = record_.saved(host_.counters());
  state.faulty.insert(verdicts_.logged_faults().begin(), verdicts_.logged_faults().end());
  const bool is_unproven = outcome_ == Record::Outcome::kUnproven;
  Json fields{{"step", step},
              {"passed", outcome_ == Record::Outcome::kPassed},
              {"inconclusive", outcome_ == Record::Outcome::kNotCovered || is_unproven}};
  if (is_unproven) fields["unproven"] = true;
  reporter_.write("check", joined(joined(joined(fields, state), reporter_.coverage()),
                                  {{"metrics", reporter_.metrics()}}));
}

void Checks::note_repair(std::int64_t step, int rank, const std::string& place) {
  ++reporter_.counts.damaged_replicas;
  record_.note_error(ranks_.job_ranks.at(rank));
  reporter_.tell({"replica-repaired",
                  step,
                  {{"place", place}, {"who", ranks_.name({rank})}},
                  {{"rank", rank / ranks_.per_row}, {"heals", true}}});
}

void Checks::note_judged(std::int64_t step, bool has_passed) {
  // An inspection sees no error of a device or a collective.
  const auto is_inspection = [](const std::string& x) {
    return x == kFiniteValues || x == kReplicas;
  };
  const std::int64_t clean = record_.clean().value_or(Moment{-1}).step;
  const auto is_overcome = [&](const Verdict& each) { return each.step < clean; };
  const bool is_sound = has_passed && std::ranges::all_of(record_.failing(), is_inspection) &&
                        std::ranges::all_of(record_.faulty(), is_overcome) &&
                        record_.causes(OnFault::kThrowIfDamaged).empty() && !record_.wrong_since();
  if (reporter_.log().has_started() && misses_ == 0)
    reporter_.write("judged", {{"step", step}, {"sound", is_sound}});
}

}  // namespace byzccl::health
