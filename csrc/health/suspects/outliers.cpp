// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/outliers.hpp"

#include <algorithm>
#include <cmath>
#include <utility>

#include "csrc/health/monitor.hpp"
#include "csrc/health/suspects/log_fields.hpp"
#include "csrc/health/suspects/reasons.hpp"
#include "csrc/health/suspects/rule_traits.hpp"

namespace byzccl::health {
namespace {

using Policy = WatchOptions::Policy;

/// The log repeats unchanged metrics once in so many steps, in case it was rotated.
constexpr std::int64_t kMetricsPeriod = 100;
constexpr const char* kNotFiniteTopic = "testimony";

std::string deviation_topic(std::int64_t step) { return "deviation/" + std::to_string(step); }

void give_to(Monitor& monitor, const Finding& finding) {
  monitor.take(Outliers::kName, finding, /*is_of_subgroup=*/true);
}

std::vector<std::string> name_buckets(watch::Reports reports, const Outliers::Details& details) {
  std::vector<std::string> names;
  for (std::size_t i = 0; i < reports.size(); ++i) {
    const std::vector<std::string> known = details(i).bucket_names;
    const std::size_t count = std::max<std::size_t>(1, reports[i]->buckets.size());
    for (std::size_t bucket = 0; bucket < count; ++bucket) {
      if (known.size() == count) {
        names.push_back(known[bucket].empty() ? "the root module" : known[bucket]);
      } else {
        names.push_back("bucket " + std::to_string(names.size()));
      }
    }
  }
  return names;
}

/// Returns the outcome "device" if one of these ranks has it, and otherwise the newest one.
std::string worst_outcome(const Monitor& monitor, const std::vector<int>& ranks) {
  const auto weight = [](const Verdict& each) {
    return std::pair(each.outcome == "device", each.step);
  };
  std::optional<Verdict> worst;
  for (const int rank : ranks) {
    std::optional<Verdict> verdict = monitor.verdicts().verdict(rank);
    if (verdict && (!worst || weight(*verdict) > weight(*worst))) worst = std::move(verdict);
  }
  return worst ? worst->outcome : "";
}

}  // namespace

WatchOptions checked_options(WatchOptions options, const Rule& rule) {
  Limits{options.threshold, options.k, options.m}.check();
  BYZCCL_CHECK(options.policy != Policy::kIgnore || can_ignore(rule), to_text(rule),
               " cannot ignore a gradient; guarded_mean(f=1) can");
  if (options.policy != Policy::kWarn) options.throws_on_excess = true;
  return options;
}

Outliers::Outliers(Job job, const WatchOptions& options)
    : job_(std::move(job)),
      options_(options),
      rows_(job_.voters.compared()),
      self_reports_(job_.store,
                    job_.voters.kind == "voter" ? job_.voters.ranks.own : job_.voters.own()),
      alterations_(size()),
      suspicion_(0, limits()) {
  forget_steps();
}

void Outliers::set_options(const WatchOptions& options) {
  const WatchOptions old = std::exchange(options_, options);
  if (suspicion_.next_step() == 0) return forget_steps();
  suspicion_.set_limits(limits());
  if (options.threshold != old.threshold) order_test_.emplace(size(), options.threshold);
  if (options.throws_on_excess != old.throws_on_excess) {  // An excess is judged again.
    warned_.clear();
    excess_.reset();
  }
}

void Outliers::take_over(const Outliers& old) {
  alterations_ = Alterations(old.alterations_);
  filter_notices_ = old.filter_notices_;
}

void Outliers::forget_steps() {
  suspicion_ = Suspicion(size(), limits(), job_.voters.kind, job_.is_relative);
  equal_gradients_.emplace(options_.k, job_.is_relative ? limits().settled() : options_.k);
  order_test_.emplace(size(), options_.threshold);
  fixed_batches_ = {};
  next_ordered_step_ = 0;
  new_suspects_.clear();
  reported_.clear();
  warned_.clear();
  raised_.clear();
  excess_.reset();
}

void Outliers::release(int row) {
  const std::optional<int> index = index_of(row);
  if (!index) return;
  suspicion_.forgive(*index);
  order_test_->forget(*index);
  std::erase_if(reported_, [row](const RankRecord& each) { return each.rank == row; });
  raised_.erase(*index);
  if (excess_ && std::ranges::binary_search(excess_->suspects(), row)) excess_.reset();
}

// The steps

void Outliers::after_step(Monitor& monitor, const Step& step, const Details& details) {
  BYZCCL_CHECK(!step.reports.empty(), "a step needs a report");
  const Report& first = *step.reports.front();
  // The last ranks of a Join may run a weaker rule, which must not make its suspects too many.
  if (rule_.empty() || std::ssize(first.participating) == first.n || !job_.voters.may_join())
    rule_ = first.rule;
  is_enforced_ = first.enforced;
  ObservedStep observed{
      .number = step.number,
      .reports = step.reports,
      .sights = {},
      .suspects = {},
      .bucket_names = [&] { return name_buckets(step.reports, details); },
      .name = [&](const std::set<int>& indices) { return names(monitor, indices); },
      .tell = [&](const Notice& notice) { give_to(monitor, notice); }};
  const Circumstances known = circumstances(monitor);
  const Reasons orders = test_order(observed);
  observed.sights = suspicion_.observe(step.number, step.reports, known, orders);
  observed.suspects = suspicion_.suspects();
  // A finding of the order test would outlast the fault.
  for (const int index : suspicion_.firm_suspects()) order_test_->forget(index);
  publish_own(monitor, observed, details);
  if (monitor.reporter().log().is_open() && rows_.front() == 0) write_step(monitor, observed);
  alterations_.observe(observed);
  filter_notices_.observe(observed);
  ceiling_notice_.observe(observed);
  report_changes(monitor, observed);
  count_lasting(monitor);
  for (const std::set<int>& group : equal_gradients_->observe(step.reports)) {
    const std::int64_t times = equal_gradients_->streak(group);
    const Json values = {{"who", names(monitor, group)}, {"times", times}};
    observed.tell({"equal-gradients", step.number, values, {{"ranks", rows_of(group)}}});
  }
}

Circumstances Outliers::circumstances(const Monitor& monitor) const {
  Circumstances known;
  for (const int row : job_.ignored()) {
    const std::optional<int> index = index_of(row);
    if (!index) continue;
    known.ignored.insert(*index);
    if (is_faulty(monitor, *index)) known.faulty.insert(*index);
  }
  return known;
}

/// Finds ranks whose gradients differ by little, but in the same way in most steps.
Outliers::Reasons Outliers::test_order(const ObservedStep& step) {
  if (step.number >= next_ordered_step_) {
    // The test needs independent steps, and momentum carries a batch into the following ones.
    const double momentum = job_.voters.momentum;
    next_ordered_step_ = step.number + (momentum == 0 ? 1 : std::llrint(2 / (1 - momentum)));
    const bool were_fixed = fixed_batches_.are_certain();
    fixed_batches_.observe(step.reports);
    if (!fixed_batches_.are_certain()) {
      order_test_->observe(step.reports);
    } else if (!were_fixed) {
      order_test_.emplace(size(), options_.threshold);
      if (!std::exchange(has_told_of_fixed_batches_, true))
        step.tell({"fixed-batches", step.number});
    }
  }
  std::vector<OrderTest::Finding> findings = order_test_->findings();
  if (fixed_batches_.are_likely()) {  // A doubt delays a new suspect, but clears none.
    std::erase_if(findings, [this](const auto& each) { return !suspicion_.since(each.rank); });
  }
  if (findings.empty()) return {};
  const std::vector<std::string> buckets = step.bucket_names();
  Reasons reasons;
  for (const OrderTest::Finding& each : findings) reasons[each.rank] = reason_for(each, buckets);
  return reasons;
}

/// Publishes what only this rank knows, before this rank waits for any other's report.
void Outliers::publish_own(const Monitor& monitor, const ObservedStep& step,
                           const Details& details) {
  const int own = own_index();
  // A GPU can locate the values only in steps that begin after it has read a bad one.
  for (std::size_t i = 0; i < step.reports.size() && !step.sights[own].finite; ++i) {
    if (const std::optional<SelfReport> found = details(i).not_finite) {
      self_reports_.give(monitor, kNotFiniteTopic, *found);
      break;
    }
  }
  if (suspicion_.since(own) != step.number) return;
  SelfReport deviation;
  if (!step.sights[own].is_zero() && suspicion_.firm_suspects().contains(own))
    deviation.parameter = details(watch::worst_reduction(step.reports, own)).deviating_parameter;
  self_reports_.give(monitor, deviation_topic(step.number), deviation);
}

void Outliers::write_step(Monitor& monitor, const ObservedStep& step) {
  Json fields = step_fields(step.number, step.sights, step.reports);
  Metrics now = monitor.reporter().metrics();
  if (now != logged_metrics_ || step.number % kMetricsPeriod == 0) fields["metrics"] = now;
  logged_metrics_ = std::move(now);
  if (const std::set<int> lost = job_.voters.lost(); !lost.empty()) fields["lost"] = lost;
  give_to(monitor, Entry{"step", std::move(fields)});
  for (const Report* report : step.reports) {
    for (const auto& [owner, ranks] : report->healed) {
      give_to(monitor,
              Entry{"healed", {{"step", step.number}, {"owner", owner}, {"ranks", ranks}}});
    }
  }
}

/// Reports each new suspect once, and logs the ranks that are no longer suspects.
void Outliers::report_changes(Monitor& monitor, const ObservedStep& step) {
  std::set<int> well;
  for (const RankRecord& told : reported_) {
    if (!suspicion_.since(*index_of(told.rank))) well.insert(told.rank);
  }
  for (const int row : well) {
    std::erase_if(reported_, [row](const RankRecord& each) { return each.rank == row; });
    give_to(monitor, Entry{"well", {{"step", step.number}, {"rank", row}}});
  }
  for (const int index : suspicion_.suspects()) {
    const auto told = [&] { return std::ranges::find(reported_, rows_[index], &RankRecord::rank); };
    if (told() != reported_.end() && told()->suspect_since == suspicion_.since(index)) continue;
    RankRecord suspect = record(monitor, index, job_.patience);
    const Suspicion::Cause cause = suspicion_.cause(index);
    suspect.reason = cause == Suspicion::Cause::kOrder ? suspicion_.finding(index)
                                                       : reason_for(cause, suspect, limits());
    if (told() == reported_.end()) {
      reported_.push_back(suspect);
    } else {
      *told() = suspect;
    }
    new_suspects_.push_back(suspect);
    const Json values = {{"who", name_of(suspect)}, {"reason", suspect.reason}, {"rule", rule_}};
    step.tell({"suspect-rank", step.number, joined(values, consequence(index, suspect)), suspect});
  }
}

Json Outliers::consequence(int index, const RankRecord& suspect) const {
  if (suspect.only_warns) return {{"case", "weak"}};
  if (!suspect.enforced) {
    const RankSight sight = suspicion_.sight(index);
    const char* const kept = sight.flagged ? "clipped" : "accepted";
    return {{"case", "unenforced"}, {"done", sight.excluded ? "excluded" : kept}};
  }
  if (const auto count = std::ssize(suspicion_.firm_suspects()); count > tolerated_now())
    return {{"case", "excess"}, {"count", count}};
  return {{"case", options_.policy == Policy::kIgnore ? "ignored" : "reported"}};
}

// The policy

void Outliers::count_lasting(Monitor& monitor) {
  if (options_.policy != Policy::kWarn || excess_) return;
  const std::map<int, Spell> spells = suspicion_.lasting();
  if (spells.empty() || std::ssize(spells) <= tolerated_now() ||
      !protects(Rule::parse(rule_), size())) {
    warned_.clear();
    return;
  }
  if (std::ranges::all_of(spells, [&](const auto& each) { return warned_.contains(each.first); }))
    return;
  Reasons bad;
  for (const auto& [index, spell] : spells) bad[index] = reason_for(spell);
  exceed(monitor, bad);
}

void Outliers::exceed(Monitor& monitor, const Reasons& bad) {
  Notice notice{"too-many-suspects", suspicion_.next_step() - 1};
  std::set<int> indices;
  std::vector<std::string> evidence;
  for (const auto& [index, reason] : bad) {
    indices.insert(index);
    evidence.push_back(name_of(record(monitor, index)) + " " + reason);
    for (const int rank : job_.voters.ranks_of(rows_[index]))
      notice.job_ranks.push_back(job_.voters.ranks.job_ranks[rank]);
  }
  notice.values = {{"count", bad.size()},
                   {"kind", job_.voters.kind},
                   {"rule", rule_},
                   {"tolerated", tolerated_now()},
                   {"evidence", join(evidence, "; ")},
                   {"case", options_.throws_on_excess ? "raise" : "warn"}};
  notice.fields = {{"ranks", rows_of(indices)}, {"evidence", evidence}};
  if (options_.throws_on_excess) {
    excess_.emplace(monitor.reporter().worded(notice).text(), rows_of(indices));
    notice.level = Level::kSilent;
  } else {
    warned_.merge(indices);
  }
  give_to(monitor, notice);
}

void Outliers::act(Monitor& monitor) {
  if (options_.policy != Policy::kWarn && !excess_) apply_policy(monitor);
  if (excess_) throw SuspectError(*excess_);
}

/// A job with subgroups has no policy that acts, so indices are rows here.
void Outliers::apply_policy(Monitor& monitor) {
  const std::set<int> firm = suspicion_.firm_suspects();
  if (firm.empty()) return;
  const std::set<int> ignored = job_.ignored();
  std::set<int> all = ignored;
  all.insert(firm.begin(), firm.end());
  const std::set<int> lost = job_.voters.lost();
  Reasons bad;
  for (const int row : all) {
    if (lost.contains(row)) continue;
    const auto told = std::ranges::find(reported_, row, &RankRecord::rank);
    bad[row] = told == reported_.end() ? "is ignored from earlier on"
                                       : told->reason + " (step " +
                                             std::to_string(told->suspect_since.value_or(0)) + ")";
  }
  if (std::ssize(bad) > tolerated_now()) {
    exceed(monitor, bad);
  } else if (options_.policy == Policy::kThrow) {
    std::set<int> fresh;
    for (const int row : firm) {
      if (raised_.insert(row).second) fresh.insert(row);
    }
    if (!fresh.empty())
      throw SuspectError("bad gradients of " + names(monitor, fresh), rows_of(fresh));
  } else if (all != ignored) {
    job_.ignore(all);
  }
}

// The records

RankRecord Outliers::record(const Monitor& monitor, int index, std::chrono::milliseconds patience) {
  const Voters& voters = job_.voters;
  const int row = rows_.at(index);
  const Machine machine = voters.machine(row);
  const bool is_ignored = job_.ignored().contains(row);
  RankRecord found = suspicion_.record(index, machine, is_ignored);
  found.rank = row;
  if (const auto told = std::ranges::find(reported_, row, &RankRecord::rank);
      told != reported_.end()) {
    found.reason = told->reason;
  }
  found.verdict = worst_outcome(monitor, voters.ranks_of(row));
  int witness = row;
  if (voters.kind == "voter") {
    if (!found.member) return found;
    witness = row * voters.ranks.per_row + *found.member % voters.ranks.per_row;
    Machine own = voters.ranks.machine(witness);
    found.member = witness;
    found.host = std::move(own.host);
    found.gpu = std::move(own.gpu);
  }
  if (voters.kind != "replica") found.job_rank = voters.ranks.job_ranks.at(witness);
  if (found.suspect_since) {
    const std::string topic = deviation_topic(*found.suspect_since);
    found.deviating_parameter = self_reports_.of(monitor, topic, witness, patience).parameter;
  }
  if (found.not_finite == 0) return found;
  // The rank has published this report before the other one, so there is no second wait.
  SelfReport said = self_reports_.of(monitor, kNotFiniteTopic, witness);
  found.bad_parameter = std::move(said.parameter);
  found.bad_bucket = said.bucket;
  found.bad_parameters = said.parameters;
  return found;
}

std::vector<RankRecord> Outliers::records(const Monitor& monitor) {
  std::vector<RankRecord> all;
  all.reserve(rows_.size());
  for (int index = 0; index < size(); ++index) all.push_back(record(monitor, index));
  return all;
}

std::vector<RankRecord> Outliers::suspects(const Monitor& monitor) {
  const std::set<int> indices = suspicion_.suspects();
  std::vector<RankRecord> all;
  all.reserve(indices.size());
  for (const int index : indices) all.push_back(record(monitor, index));
  return all;
}

std::optional<RankRecord> Outliers::take_new_suspect() {
  if (new_suspects_.empty()) return std::nullopt;
  RankRecord first = std::move(new_suspects_.front());
  new_suspects_.pop_front();
  return first;
}

std::map<int, std::int64_t> Outliers::unconfirmed(const Monitor& monitor) const {
  std::map<int, std::int64_t> found;
  for (const int index : suspicion_.suspects()) {
    if (!is_faulty(monitor, index)) found[index] = *suspicion_.since(index);
  }
  return found;
}

Metrics Outliers::metrics() const {
  Metrics all;
  all["suspects"] = static_cast<double>(suspicion_.suspects().size());
  all["left_out"] = static_cast<double>(job_.ignored().size());
  all["lost"] = static_cast<double>(job_.voters.lost().size());
  all["altered_gradients"] = static_cast<double>(suspicion_.flagged());
  return all;
}

Json Outliers::log_header(const std::string& rule, bool is_enforced) const {
  if (rule_.empty()) return start_fields(rule, is_enforced, options_, job_.voters);
  return start_fields(rule_, is_enforced_, options_, job_.voters);
}

Findings Outliers::repeat_entries(std::int64_t since) const {
  Findings entries;
  for (const RankRecord& suspect : reported_) {
    const std::int64_t step = suspect.suspect_since.value_or(0);
    if (step < since) continue;
    const Json fields = {{"step", step},
                         {"code", "suspect-rank"},
                         {"said", name_of(suspect) + " " + suspect.reason}};
    entries.emplace_back(Entry{"suspect", joined(fields, suspect)});
  }
  return entries;
}

std::optional<int> Outliers::index_of(int row) const {
  const auto found = std::ranges::lower_bound(rows_, row);
  if (found == rows_.end() || *found != row) return std::nullopt;
  return static_cast<int>(found - rows_.begin());
}

std::vector<int> Outliers::rows_of(const std::set<int>& indices) const {
  std::vector<int> rows;
  rows.reserve(indices.size());
  for (const int index : indices) rows.push_back(rows_.at(index));
  return rows;
}

int Outliers::tolerated_now() const { return tolerated(Rule::parse(rule_), size()); }

bool Outliers::is_faulty(const Monitor& monitor, int index) const {
  return std::ranges::any_of(job_.voters.ranks_of(rows_[index]),
                             [&](int rank) { return monitor.verdicts().is_faulty(rank); });
}

std::string Outliers::names(const Monitor& monitor, const std::set<int>& indices) {
  std::vector<std::string> all;
  all.reserve(indices.size());
  for (const int index : indices) all.push_back(name_of(record(monitor, index)));
  return join(all, ", ");
}

}  // namespace byzccl::health
