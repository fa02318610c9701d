// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/rule_notices.hpp"

#include <algorithm>
#include <cmath>

#include "csrc/health/suspects/rule_traits.hpp"

namespace byzccl::health {
namespace {

/// A rate of altered steps means nothing below this count.
constexpr double kFewestAlteredSteps = 5;
/// A budget that widens alters the first rare samples, before several ranks have shown them.
constexpr std::int64_t kSettlingSteps = 100;
/// Such a budget warns of a single outlier only from 1,000 times the usual distance on.
constexpr double kBeyondData = 1e6;
/// The filter may stand aside by chance, but not in half of so many steps.
constexpr std::int64_t kFilterWindow = 100;

double largest_in(watch::Reports reports, double Report::*member) {
  return (*std::ranges::max_element(reports, {}, member))->*member;
}

/// Returns the names of the buckets in which the rule has flagged one of `ranks`.
std::vector<std::string> where_flagged(watch::Reports reports, const std::set<int>& ranks,
                                       const std::vector<std::string>& names) {
  std::vector<std::string> where;
  std::size_t index = 0;
  const auto look_at = [&](const std::vector<int>& flagged) {
    if (std::ranges::any_of(flagged, [&](int rank) { return ranks.contains(rank); }))
      where.push_back(names.at(index));
    ++index;
  };
  for (const Report* report : reports) {
    if (report->buckets.empty()) look_at(report->flagged);
    for (const BucketReport& bucket : report->buckets) look_at(bucket.flagged);
  }
  return where;
}

}  // namespace

void Alterations::observe(const ObservedStep& step) {
  ++steps_;
  const std::string& text = step.reports.front()->rule;
  const double widening = largest_in(step.reports, &Report::widening);
  if (widening > 1 && !has_told_widening_) {
    has_told_widening_ = true;
    step.tell({"limit-widened", step.number, {{"rule", text}, {"factor", std::sqrt(widening)}}});
  }
  std::set<int> ranks;
  for (int rank = 0; rank < std::ssize(step.sights); ++rank) {
    if (step.sights[rank].flagged) ranks.insert(rank);
  }
  if (ranks.empty() || !step.reports.front()->enforced) return;
  const Rule rule = Rule::parse(text);
  if (!alters_only_outliers(rule)) return;
  if (widening != 0) take_not_finite(step, ranks);
  if (ranks.empty()) return;

  const bool is_large = std::ranges::any_of(ranks, [&](int rank) {
    return step.sights[rank].ratio > kBeyondData && std::isfinite(step.sights[rank].ratio);
  });
  const bool may_be_data = widening > 0 && !is_large;
  const Level level = may_be_data ? Level::kInfo : Level::kWarning;
  const bool is_first = level > first_level_;
  first_level_ = std::max(level, first_level_);
  for (const int suspect : step.suspects) ranks.erase(suspect);
  if (ranks.empty()) return;

  const std::vector<std::string> buckets = step.bucket_names();
  const std::vector<std::string> where = where_flagged(step.reports, ranks, buckets);
  ++altered_steps_;
  ranks_.insert(ranks.begin(), ranks.end());
  for (const std::string& name : where) ++buckets_[name];
  if (is_first) {
    const Json values = {{"rule", text},
                         {"done", rule.kind == RuleKind::kGuardedMean ? "excluded" : "clipped"},
                         {"who", step.name(ranks)},
                         {"place", buckets.size() > 1 && !where.empty() ? " in " + where[0] : ""},
                         {"case", scales_toward_zero(rule) ? "uncentered" : "centered"}};
    step.tell({.code = "outlier-gradient", .step = step.number, .values = values, .level = level});
  }
  if (!is_frequent(may_be_data, std::ssize(step.sights)) || has_told_rate_) return;
  has_told_rate_ = true;
  std::string place;
  if (buckets.size() > 1 && !buckets_.empty()) {
    const auto count_of = [](const auto& bucket) { return bucket.second; };
    place = ", most often in " + std::ranges::max_element(buckets_, {}, count_of)->first;
  }
  const Json values = {{"rule", text},
                       {"who", step.name(std::set(ranks_))},
                       {"place", place},
                       {"altered", altered_steps_},
                       {"steps", steps_}};
  step.tell({"frequent-outliers", step.number, values});
}

/// A GradScaler makes healthy ranks overflow, so this removes such ranks from `flagged`.
void Alterations::take_not_finite(const ObservedStep& step, std::set<int>& flagged) {
  std::set<int> broken;
  for (const int rank : flagged) {
    if (!step.sights[rank].finite && !step.suspects.contains(rank)) broken.insert(rank);
  }
  for (const int rank : broken) flagged.erase(rank);
  const Level level = may_be_scaled(step.reports) ? Level::kInfo : Level::kWarning;
  if (broken.empty() || level <= not_finite_level_) return;
  not_finite_level_ = level;
  const Json values = {{"rule", step.reports.front()->rule}, {"who", step.name(broken)}};
  step.tell({.code = "non-finite-gradient", .step = step.number, .values = values, .level = level});
}

/// Call it once for each altered step.
bool Alterations::is_frequent(bool may_be_data, std::int64_t n) {
  const auto steps = static_cast<double>(steps_);
  const auto altered = static_cast<double>(altered_steps_);
  if (!may_be_data) return altered >= std::max(kFewestAlteredSteps, usual_rate_ * steps);
  if (steps_ <= kSettlingSteps) expected_steps_ = std::min(expected_steps_ + 1, 10 + n);
  // Heavy tails keep exceeding their own peaks.
  return altered >= static_cast<double>(expected_steps_) + kFewestAlteredSteps + 0.01 * steps;
}

void FilterNotices::observe(const ObservedStep& step) {
  const double limit = largest_in(step.reports, &Report::filter_limit);
  if (limit == 0) return;
  if (limit > next_limit_) {
    next_limit_ = 100 * limit;  // Limits are squared distances.
    step.tell({"filter-widened", step.number, {{"factor", std::sqrt(limit)}}});
  }
  const auto aside = std::ranges::count_if(step.reports, &Report::filter_stood_aside);
  stood_aside_.add(aside > 0, kFilterWindow);
  if (aside == 0 || has_warned_ || 2 * stood_aside_.count() < kFilterWindow) return;
  has_warned_ = true;
  const std::string where = ", now for " + std::to_string(aside) + " of " +
                            std::to_string(step.reports.size()) + " parts of the model";
  const Json values = {{"where", step.reports.size() > 1 ? where : ""},
                       {"rule", step.reports.front()->rule},
                       {"count", stood_aside_.count()},
                       {"steps", stood_aside_.steps()}};
  step.tell({"filter-inactive", step.number, values});
}

void CeilingNotice::observe(const ObservedStep& step) {
  for (const Report* report : step.reports)
    ranks_.insert(report->above_ceiling.begin(), report->above_ceiling.end());
  const Report& last = *step.reports.back();
  if (has_warned_ || ranks_.size() <= 1) return;
  if (std::ssize(ranks_) <= tolerated(Rule::parse(last.rule), last.n)) return;
  has_warned_ = true;
  const Json values = {{"who", step.name(std::set(ranks_))},
                       {"case", last.enforced ? "enforced" : "observed"}};
  step.tell({"above-ceiling", step.number, values});
}

}  // namespace byzccl::health
