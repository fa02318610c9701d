// SPDX-License-Identifier: MIT
#include "watched_step.hpp"

#include <algorithm>
#include <iterator>
#include <utility>

namespace byzccl::torch {
namespace {

/// For how many steps another outlier is expected after one, and after a huge one. They match the
/// two windows in which Python's watch counts outliers by default.
constexpr std::int64_t kAlertSteps = 20;
constexpr std::int64_t kLongAlertSteps = 1000;
constexpr double kThreshold = 9;  // that of the default watch
constexpr double kHuge = 100;     // times the threshold

/// For a rule that measures no distances between ranks.
void add_distances(Report& report, Report measured) {
  report.typical_reach = measured.typical_reach;
  report.scores = std::move(measured.scores);
  report.reach = std::move(measured.reach);
  report.distances = std::move(measured.distances);
  report.broken = std::move(measured.broken);
  report.bytes_sent += measured.bytes_sent;
}

bool contains(const std::vector<int>& ranks, int rank) {
  return std::find(ranks.begin(), ranks.end(), rank) != ranks.end();
}

}  // namespace

void WatchedStep::add(const c10d::GradBucket& bucket) {
  if (own) own->add(bucket);
  if (measuring) copies.push_back(bucket.getBuffer().clone());
}

void WatchedStep::finish(Communicator& communicator) {
  if (!measuring) return;
  Exchange exchange = communicator.begin(*measuring);
  for (at::Tensor& copy : copies)
    exchange.add(communicator.survival() ? copy.clone() : std::move(copy));
  measured = exchange.finish();
}

StepReport WatchedStep::read(Report report, int row, const PreviousOutputs& names) {
  StepReport told;
  told.report = std::move(report);
  if (measured) add_distances(told.report, measured->report());
  if (!own) return told;
  const Report& seen = told.report;
  const bool broken = contains(seen.broken, row);
  // Behind bucketing, the reaches are those of buckets and not of rows.
  const double reach = std::ssize(seen.reach) == seen.n ? seen.reach.at(row) : 0;
  const double limit = threshold * seen.typical_reach;
  if (broken) told.own = own->find(names);
  if (broken || reach > limit) {
    told.deviating_parameter = own->find_deviating(names);
    *alert = std::max(alert->load(), reach > kHuge * limit ? kLongAlertSteps : kAlertSteps);
  }
  return told;
}

void Watching::watch(bool on) {
  const std::lock_guard lock(mutex_);
  watched_ = on;
}

void Watching::measure(std::int64_t every, Rule rule, std::int64_t begun) {
  const std::lock_guard lock(mutex_);
  every_ = every;
  first_ = begun;
  rule_ = std::move(rule);
}

WatchedStep Watching::begin(std::int64_t begun, bool late) {
  const std::lock_guard lock(mutex_);
  WatchedStep step;
  if (every_ > 0 && (begun - first_) % every_ == 0) step.measuring = rule_;
  if (!watched_) return step;
  // As in the watch, only the steps that measure distances count.
  const bool expects_outlier = (every_ == 0 || step.measuring) && *alert_ > 0;
  if (expects_outlier) --*alert_;
  step.own.emplace(OwnGradient::Options{late, altered_, expects_outlier});
  step.threshold = rule_.threshold.value_or(kThreshold);
  step.alert = alert_;
  return step;
}

}  // namespace byzccl::torch
