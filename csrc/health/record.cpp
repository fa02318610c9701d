// SPDX-License-Identifier: MIT
#include "csrc/health/record.hpp"

#include <algorithm>
#include <cmath>

#include "csrc/health/ranks.hpp"

namespace byzccl::health {
namespace {

/// The moments of this many checks are kept.
constexpr std::ptrdiff_t kKeptMoments = 128;

bool is_count(const Json& value) {
  return value.is_number_integer() && value.get<std::int64_t>() >= 0;
}

std::optional<std::int64_t> optional_count(const Json& state, const char* name) {
  const Json& value = field(state, name);
  BYZCCL_CHECK(value.is_null() || value.is_number_integer(), name, " must be an integer");
  BYZCCL_CHECK(value.is_null() || is_count(value), name, " must not be negative, got ", value);
  return value.get<std::optional<std::int64_t>>();
}

/// Whether `rows` is absent, or an array of arrays of `texts` texts and a count.
bool are_rows(const Json& rows, std::size_t texts) {
  const auto is_row = [&](const Json& row) {
    return row.is_array() && row.size() == texts + 1 && is_count(row.back()) &&
           std::all_of(row.begin(), row.end() - 1, [](const Json& x) { return x.is_string(); });
  };
  return rows.is_null() || (rows.is_array() && std::all_of(rows.begin(), rows.end(), is_row));
}

}  // namespace

void to_json(Json& json, const Saved& saved) {
  Json faulty = Json::array();
  for (const auto& [machine, step] : saved.faulty)
    faulty.push_back(Json::array({machine.host, machine.gpu, step}));
  Json counters = Json::array();
  for (const auto& [name, count] : saved.counters) counters.push_back(Json::array({name, count}));
  const Moment clean = saved.clean.value_or(Moment());
  json = {
      {"last_clean_step", saved.clean ? Json(clean.step) : Json()}, {"last_clean_time", clean.time},
      {"last_clean_optimizer_step", clean.optimizer_step},          {"faulty_devices", faulty},
      {"wrong_collective_step", saved.wrong_collective_step},       {"counters", counters}};
}

void from_json(const Json& json, Saved& saved) {
  const Json& faulty = field(json, "faulty_devices");
  const Json& counters = field(json, "counters");
  const Json& time = field(json, "last_clean_time");
  BYZCCL_CHECK(are_rows(faulty, 2), "faulty_devices must hold (host, gpu, step) tuples");
  BYZCCL_CHECK(are_rows(counters, 1), "counters must hold (name, count) tuples");
  BYZCCL_CHECK(time.is_null() || (time.is_number() && time.get<double>() >= 0 &&
                                  std::isfinite(time.get<double>())),
               "last_clean_time must be a Unix time or None");
  saved = {};
  for (const Json& row : faulty) saved.faulty[row.get<Machine>()] = row.back().get<std::int64_t>();
  for (const Json& row : counters)
    saved.counters[row.front().get<std::string>()] = row.back().get<std::int64_t>();
  const std::optional<std::int64_t> updates = optional_count(json, "last_clean_optimizer_step");
  if (const auto step = optional_count(json, "last_clean_step"))
    saved.clean = Moment{*step, time.get<std::optional<double>>(), updates};
  saved.wrong_collective_step = optional_count(json, "wrong_collective_step");
}

std::optional<Moment> Record::own_clean() const {
  return clean_.empty() ? std::nullopt : std::optional(clean_.back());
}

std::optional<Moment> Record::clean() const {
  std::optional<Moment> last = own_clean();
  for (const std::optional<Moment>& limit : limits_) {
    if (!last || !limit) return std::nullopt;
    if (!last->is_after(*limit)) continue;
    const auto own = std::find_if(clean_.rbegin(), clean_.rend(),
                                  [&](const Moment& each) { return !each.is_after(*limit); });
    last = own == clean_.rend() ? *limit : *own;
  }
  return last;
}

std::vector<std::string> Record::not_covered(const std::string& except) const {
  std::vector<std::string> all;
  for (const auto& [key, what] : gaps_) {
    if (!what.empty() && key.first != except && !std::ranges::contains(all, what))
      all.push_back(what);
  }
  return all;
}

std::optional<Evidence> Record::last_evidence(const std::string& source) const {
  const auto found = evidence_.find(source);
  return found == evidence_.end() ? std::nullopt : std::optional(found->second);
}

std::vector<std::string> Record::failing(bool only_with_proof) const {
  std::vector<std::string> sources;
  for (const auto& [source, last] : evidence_) {
    const auto* const failed = std::get_if<Failed>(&last);
    if (failed != nullptr && (failed->is_proof || !only_with_proof)) sources.push_back(source);
  }
  return sources;
}

Record::Outcome Record::conclude(const std::vector<std::string>& required) {
  if (!failing(/*only_with_proof=*/true).empty() || wrong_since_) return Outcome::kFailed;
  // A faulty device may pass by chance, so only the steps without its gradient can be clean.
  std::int64_t confirmed = -1;
  for (const auto& [rank, each] : standing_) {
    if (each.verdict.outcome != "device") continue;
    if (each.is_damage) return Outcome::kFailed;
    if (each.resumption == resumptions_) confirmed = std::max(confirmed, each.verdict.step);
  }
  if (!failing().empty()) return Outcome::kUnproven;
  std::optional<std::int64_t> step;
  for (const std::string& source : required) {
    const auto found = evidence_.find(source);
    const Passed* const passed =
        found == evidence_.end() ? nullptr : std::get_if<Passed>(&found->second);
    if (passed == nullptr) return Outcome::kNotCovered;
    step = std::min(passed->step, step.value_or(passed->step));
  }
  if (!step) return Outcome::kNotCovered;
  if (*step <= confirmed) return Outcome::kFailed;
  go_to(moment_at(*step));
  return Outcome::kPassed;
}

void Record::note(const std::string& source, const Evidence& evidence) {
  if (const auto* const gap = std::get_if<NotCovered>(&evidence)) {
    gaps_[std::pair(source, gap->key.empty() ? gap->what : gap->key)] = gap->what;
    if (!gap->blocks) return;
  }
  if (const auto* const passed = std::get_if<Passed>(&evidence)) {
    const std::optional<Evidence> last = last_evidence(source);
    const Failed* const failed = last ? std::get_if<Failed>(&*last) : nullptr;
    // The result of a check may arrive after a later look at the model.
    if (failed != nullptr && passed->step < failed->step) return;
    forget_damage(source);
  }
  evidence_[source] = evidence;
  if (auto* const failed = std::get_if<Failed>(&evidence_[source]))
    failed->is_proof |= damage_.count(source) > 0;
}

std::vector<Standing> Record::causes(OnFault on_fault) const {
  if (on_fault == OnFault::kWarn) return {};
  std::vector<Standing> all;
  for (const auto& [rank, each] : std::map<int, Standing>(standing_.begin(), standing_.end()))
    all.push_back(each);
  for (const auto& [source, each] : damage_) all.push_back(each);
  std::erase_if(all, [&](const Standing& each) {
    return !each.is_damage && !(each.stops && on_fault == OnFault::kThrow);
  });
  return all;
}

void Record::note_damage(const std::string& source, Standing standing) {
  damage_[source] = std::move(standing);
}

void Record::forget_damage(const std::string& source) { damage_.erase(source); }

void Record::accept_damage() {
  for (auto& [source, each] : damage_) each.is_damage = false;
}

void Record::limit(std::vector<std::optional<Moment>> moments) { limits_ = std::move(moments); }

void Record::note_trial(bool has_error) {
  trials_.errors += has_error ? 1 : 0;
  ++trials_.checks;
}

std::optional<RareFault> Record::rare_fault(std::int64_t every) const {
  const auto rate_of = [](const Trials& trials) {
    return static_cast<double>(trials.errors) / static_cast<double>(trials.checks);
  };
  std::optional<Trials> rarest;
  for (const auto& [rank, trials] : rates_) {
    if (trials.errors <= 0 || trials.errors >= trials.checks) continue;
    if (!rarest || rate_of(trials) < rate_of(*rarest)) rarest = trials;
  }
  const std::optional<Moment> last = clean();
  if (!rarest || !last) return std::nullopt;
  // At this rate, one fault in 20 passes more checks than this.
  const double passed = std::floor(std::log(0.05) / std::log(1 - rate_of(*rarest)));
  const auto last_step = static_cast<double>(last->step);
  const double step = std::max(0.0, last_step - passed * static_cast<double>(every));
  if (step >= last_step) return std::nullopt;
  RareFault fault{rarest->errors, rarest->checks, static_cast<std::int64_t>(step)};
  if (last->optimizer_step) {
    fault.optimizer_step =
        static_cast<std::int64_t>(static_cast<double>(*last->optimizer_step) * step / last_step);
  }
  return fault;
}

void Record::note_moment(const Moment& moment) {
  const auto known = std::ranges::find(moments_, moment.step, &Moment::step);
  (known == moments_.end() ? moments_.emplace_back() : *known) = moment;
  if (std::ssize(moments_) > kKeptMoments) moments_.erase(moments_.begin());
}

/// For a step that no check has begun, an earlier time and count are safe.
Moment Record::moment_at(std::int64_t step) const {
  std::optional<Moment> latest;
  for (const auto* const known : {&moments_, &clean_}) {
    for (const Moment& each : *known) {
      if (each.step <= step && (!latest || each.step > latest->step)) latest = each;
    }
  }
  Moment moment = latest.value_or(Moment());
  moment.step = step;
  return moment;
}

void Record::go_to(const std::optional<Moment>& clean) {
  if (!clean) return clean_.clear();
  if (std::ssize(clean_) > kKeptMoments) clean_.erase(clean_.begin(), clean_.end() - kKeptMoments);
  revoke(clean->step);
  clean_.push_back(*clean);
}

void Record::rewind(std::optional<std::int64_t> step) {
  for (const std::string& source : failing())
    std::get<Failed>(evidence_[source]).step = 0;  // Any later check counts.
  if (!step) return go_to(std::nullopt);
  if (!clean_.empty() && clean_.back().step > *step) go_to(moment_at(*step));
}

void Record::revoke(std::int64_t step) {
  std::erase_if(clean_, [&](const Moment& each) { return each.step >= step; });
}

void Record::note_error(int job_rank, bool is_confirmed) {
  const std::optional<Moment> before =
      clean_before_.try_emplace(job_rank, own_clean()).first->second;
  trials_before_.try_emplace(job_rank, trials_);
  if (!is_confirmed) return;
  confirm(job_rank);
  if (!clean_.empty() && (!before || before->step < clean_.back().step)) go_to(before);
}

void Record::confirm(int job_rank) {
  const Trials before = trials_before_.try_emplace(job_rank, trials_).first->second;
  rates_[job_rank] = {trials_.errors - before.errors, trials_.checks - before.checks};
}

void Record::note_wrong_data(std::int64_t step) {
  confirm(kNoRank);
  if (wrong_since_) return;
  wrong_since_ = step;
  rewind(step);
}

std::string Record::outcome(int job_rank) const {
  const auto found = standing_.find(job_rank);
  return found == standing_.end() ? "" : found->second.verdict.outcome;
}

bool Record::uphold(int job_rank, Standing standing) {
  if (const auto found = standing_.find(job_rank); found != standing_.end()) {
    const Standing& old = found->second;
    if (old.is_damage == standing.is_damage ? old.stops : old.is_damage) return false;
  }
  if (standing.verdict.outcome == "healthy") return false;
  standing.resumption = resumptions_;
  standing_[job_rank] = std::move(standing);
  return true;
}

void Record::withdraw(int job_rank) { standing_.erase(job_rank); }

void Record::release(int job_rank, const Machine& machine) {
  withdraw(job_rank);
  ++releases_[job_rank];
  clean_before_.erase(job_rank);
  trials_before_.erase(job_rank);
  rates_.erase(job_rank);
  earlier_.erase(machine);
}

std::vector<Verdict> Record::verdicts() const {
  std::vector<Verdict> all;
  for (const auto& [rank, each] : standing_) all.push_back(each.verdict);
  std::ranges::sort(all, {}, [](const Verdict& each) {
    return std::pair(each.job_rank == kNoRank, each.job_rank);
  });
  return all;
}

std::vector<Verdict> Record::faulty() const {
  std::vector<Verdict> all = verdicts();
  std::erase_if(all, [](const Verdict& each) { return each.outcome != "device"; });
  return all;
}

Saved Record::saved(Counters counters) const {
  Saved state{clean(), earlier_, wrong_since_, std::move(counters)};
  for (const Verdict& each : faulty()) state.faulty[{each.host, each.gpu}] = each.step;
  return state;
}

void Record::resume(const Saved& saved, bool has_other_ranks) {
  if (has_other_ranks) {
    standing_.clear();
    clean_before_.clear();
    trials_before_.clear();
    rates_.clear();
  }
  clean_.clear();
  go_to(saved.clean);
  moments_.clear();
  evidence_.clear();
  damage_.clear();
  if (!limits_.empty()) limits_.assign(1, saved.clean);
  for (const auto& [machine, step] : saved.faulty) earlier_[machine] = step;
  ++resumptions_;
  if (!wrong_since_) wrong_since_ = saved.wrong_collective_step;
}

}  // namespace byzccl::health
