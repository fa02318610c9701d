// SPDX-License-Identifier: MIT
#include <byzccl/order_test.hpp>

#include <algorithm>
#include <cmath>
#include <deque>
#include <iterator>
#include <limits>

namespace byzccl {
namespace {

using Statistic = OrderTest::Statistic;

constexpr double kNotCompared = std::numeric_limits<double>::quiet_NaN();
constexpr std::size_t kFewestCompared = 3;
constexpr std::size_t kWholeStatistics = 4;
constexpr std::size_t kBucketStatistics = 3;
/// 100,000 steps, divided by a probability of 1 %.
constexpr double kStepsPerFalseFinding = 1e7;
/// Under the alternative, the top place is about exp(kTilt) times as likely as the bottom one.
constexpr double kTilt = 4;
/// Under the alternative, this is the probability that the rank is among a bucket's outliers.
constexpr double kOutlierRate = 0.9;
/// A sum loses this much in a step without evidence, so that every finding ends.
constexpr double kFading = 0.1;

std::size_t index_of(Statistic statistic, std::size_t bucket = 0) {
  return static_cast<std::size_t>(statistic) + kBucketStatistics * bucket;
}

double median_of_finite(std::vector<double> values) {
  std::erase_if(values, [](double value) { return !std::isfinite(value); });
  if (values.empty()) return kNotCompared;
  std::ranges::sort(values);
  return (values[(values.size() - 1) / 2] + values[values.size() / 2]) / 2;
}

/// A layer that only some ranks use sets those apart in every step.
bool has_data_of_all(const BucketReport& bucket) {
  return bucket.typical_reach > 0 && std::ranges::count(bucket.norms, 0.0) == 0;
}

/// Adds to each rank's entry the scalar product of its vector with the sum of the others.
void add_products(const Report& report, std::span<const BucketReport* const> buckets,
                  std::vector<double>& products) {
  const std::size_t n = products.size();
  std::vector<double> squares(n);
  for (const BucketReport* bucket : buckets) {
    if (bucket->norms.empty() || report.distances.size() != n * n) return;
    for (std::size_t i = 0; i < n; ++i) squares[i] += bucket->norms[i] * bucket->norms[i];
  }
  for (std::size_t i = 0; i < n; ++i) {
    if (!std::isfinite(squares[i])) products[i] = kNotCompared;
    for (std::size_t j = 0; j < n; ++j) {
      if (j == i || !std::isfinite(squares[j])) continue;
      products[i] += (squares[i] + squares[j] - report.distances[i * n + j]) / 2;
    }
  }
}

}  // namespace

OrderTest::OrderTest(int ranks, double threshold)
    : ranks_(static_cast<std::size_t>(ranks)), threshold_(threshold), found_(ranks_) {}

void OrderTest::observe(std::span<const Report* const> reports) {
  std::deque<BucketReport> undivided;
  std::vector<const BucketReport*> buckets;
  Values products(ranks_);
  for (const Report* report : reports) {
    if (report->failed || report->reach.size() != ranks_) return;
    const std::size_t first = buckets.size();
    for (const BucketReport& bucket : report->buckets) buckets.push_back(&bucket);
    if (report->buckets.empty()) {
      buckets.push_back(&undivided.emplace_back(
          BucketReport{report->d, report->typical_reach, report->reach,
                       report->norms.size() == ranks_ ? report->norms : Values()}));
    }
    add_products(*report, std::span(buckets).subspan(first), products);
  }

  sums_.resize(std::max(sums_.size(), kWholeStatistics + kBucketStatistics * buckets.size()),
               Values(ranks_));
  gains_.assign(sums_.size(), Values(ranks_, -kFading));
  Values reach(ranks_);
  for (std::size_t b = 0; b < buckets.size(); ++b) {
    if (!has_data_of_all(*buckets[b])) continue;
    add_outliers(index_of(Statistic::kOutlier, b), *buckets[b]);
    for (std::size_t i = 0; i < ranks_; ++i) reach[i] += buckets[b]->reach[i];
  }
  for (std::size_t i = 0; i < ranks_; ++i) {
    // The zeros of a rank that has run out of data have no direction.
    const auto is_zero = [i](const BucketReport* b) {
      return !b->norms.empty() && b->norms[i] == 0;
    };
    if (std::ranges::all_of(buckets, is_zero)) products[i] = kNotCompared;
  }
  add_order(index_of(Statistic::kReach), reach, 1);
  add_order(index_of(Statistic::kDirection), products, -1);
  add_norms(buckets);
  update_findings();
}

void OrderTest::add_norms(std::span<const BucketReport* const> buckets) {
  std::vector<Values> logs(buckets.size(), Values(ranks_, kNotCompared));
  for (std::size_t b = 0; b < buckets.size(); ++b) {
    const Values& norms = buckets[b]->norms;
    if (norms.empty() || !has_data_of_all(*buckets[b])) continue;
    const double usual = median_of_finite(norms);
    for (std::size_t i = 0; i < ranks_; ++i) logs[b][i] = std::log(norms[i] / usual);
  }
  Values scale(ranks_);
  Values own(buckets.size());
  for (std::size_t i = 0; i < ranks_; ++i) {
    for (std::size_t b = 0; b < buckets.size(); ++b) own[b] = logs[b][i];
    scale[i] = median_of_finite(own);
    for (Values& of_bucket : logs) of_bucket[i] -= scale[i];
  }
  add_order(index_of(Statistic::kLargeNorm), scale, 1);
  add_order(index_of(Statistic::kSmallNorm), scale, -1);
  for (std::size_t b = 0; b < buckets.size(); ++b) {
    add_order(index_of(Statistic::kLargeShare, b), logs[b], 1);
    add_order(index_of(Statistic::kSmallShare, b), logs[b], -1);
  }
}

/// A rank that has been found keeps one place to itself, and would push all others toward the
/// opposite end. Each rank is therefore compared only with those that have not been found.
void OrderTest::add_order(std::size_t statistic, const Values& values, double sign) {
  Values sorted;
  for (std::size_t i = 0; i < ranks_; ++i) {
    if (std::isfinite(values[i]) && !found_[i]) sorted.push_back(sign * values[i]);
  }
  std::ranges::sort(sorted);
  for (std::size_t i = 0; i < ranks_; ++i) {
    const std::size_t itself = found_[i] ? 1 : 0;
    if (!std::isfinite(values[i]) || sorted.size() + itself < kFewestCompared) continue;
    const auto count = static_cast<double>(sorted.size() + itself);
    const double tilt = kTilt / count;
    // It is the mean of exp(tilt * place) over all places.
    const double normalizer = std::log(std::expm1(kTilt) / std::expm1(tilt) / count);
    // Equal values share the mean of their places, which keeps the bound.
    const auto equal = std::ranges::equal_range(sorted, sign * values[i]);
    const double place = static_cast<double>(std::distance(sorted.begin(), equal.begin())) +
                         (static_cast<double>(equal.size() + itself) - 1) / 2;
    gains_[statistic][i] = tilt * place - normalizer;
  }
}

/// Given the number of outliers, each rank is equally likely to be one of them.
void OrderTest::add_outliers(std::size_t statistic, const BucketReport& bucket) {
  const auto is_compared = [](double reach) { return std::isfinite(reach); };
  const auto is_outlier = [&](double reach) {
    return is_compared(reach) && reach > threshold_ * bucket.typical_reach;
  };
  const auto outliers = static_cast<double>(std::ranges::count_if(bucket.reach, is_outlier));
  if (outliers == 0) return;
  const double chance =
      outliers / static_cast<double>(std::ranges::count_if(bucket.reach, is_compared));
  for (std::size_t i = 0; i < ranks_; ++i) {
    if (!is_compared(bucket.reach[i])) continue;
    gains_[statistic][i] = std::log(
        is_outlier(bucket.reach[i]) ? kOutlierRate / chance : (1 - kOutlierRate) / (1 - chance));
  }
}

void OrderTest::update_findings() {
  const double limit = std::log(static_cast<double>(ranks_ * sums_.size()) * kStepsPerFalseFinding);
  for (std::size_t statistic = 0; statistic < sums_.size(); ++statistic) {
    for (std::size_t i = 0; i < ranks_; ++i) {
      double& sum = sums_[statistic][i];
      sum = std::clamp(sum + gains_[statistic][i], 0.0, limit);
      if (sum == limit && !found_[i]) found_[i] = statistic;
      if (sum == 0 && found_[i] == statistic) found_[i].reset();
    }
  }
}

std::vector<OrderTest::Finding> OrderTest::findings() const {
  std::vector<Finding> findings;
  for (std::size_t i = 0; i < ranks_; ++i) {
    const std::optional<std::size_t>& index = found_[i];
    if (!index) continue;
    const bool is_whole = *index < kWholeStatistics;
    const std::size_t bucket = is_whole ? 0 : (*index - kWholeStatistics) / kBucketStatistics;
    findings.push_back({static_cast<int>(i),
                        static_cast<Statistic>(*index - kBucketStatistics * bucket),
                        is_whole ? -1 : static_cast<int>(bucket)});
  }
  return findings;
}

void OrderTest::forget(int rank) {
  found_.at(static_cast<std::size_t>(rank)).reset();
  for (Values& sums : sums_) sums[static_cast<std::size_t>(rank)] = 0;
}

}  // namespace byzccl
