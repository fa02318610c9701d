// SPDX-License-Identifier: MIT
#include <byzccl/order_test.hpp>

#include <algorithm>
#include <array>
#include <cmath>
#include <deque>
#include <iterator>
#include <limits>
#include <numeric>
#include <utility>

namespace byzccl {
namespace {

using Statistic = OrderTest::Statistic;

constexpr double kNotCompared = std::numeric_limits<double>::quiet_NaN();
constexpr double kFewestCompared = 3;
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
/// For one step after forget(), a rank counts as found by this statistic. The caller forgets a
/// known outlier in every step, and it must not push the others toward one end of the order.
constexpr std::size_t kForgotten = std::numeric_limits<std::size_t>::max();

std::size_t index_of(Statistic statistic, std::size_t bucket = 0) {
  return static_cast<std::size_t>(statistic) + kBucketStatistics * bucket;
}

struct RankValue {
  double value = 0;
  std::size_t rank = 0;
};

/// Returns the finite values in ascending order. A step sorts for each bucket and for each rank,
/// and comparisons are mispredicted, so this first distributes the values over narrow intervals.
std::vector<RankValue> sort_finite(const std::vector<double>& values) {
  double least = std::numeric_limits<double>::max();
  double most = std::numeric_limits<double>::lowest();
  for (const double value : values) {
    if (!std::isfinite(value)) continue;
    least = std::min(least, value);
    most = std::max(most, value);
  }
  const std::size_t last = 4 * values.size();
  const double scale = static_cast<double>(last) / (most - least);
  const auto interval_of = [&](double value) {
    const double position = (value - least) * scale;  // It may be NaN or infinite.
    return position < static_cast<double>(last) ? static_cast<std::size_t>(position) : last;
  };
  std::vector<std::uint32_t> ends(last + 2);
  for (const double value : values) {
    if (std::isfinite(value)) ++ends[interval_of(value) + 1];
  }
  std::partial_sum(ends.begin(), ends.end(), ends.begin());
  std::vector<RankValue> sorted(ends.back());
  for (std::size_t i = 0; i < values.size(); ++i) {
    if (std::isfinite(values[i])) sorted[ends[interval_of(values[i])]++] = {values[i], i};
  }
  // With an outlier most values share an interval, and this takes n * n / 4 moves.
  for (std::size_t i = 1; i < sorted.size(); ++i) {
    const RankValue next = sorted[i];
    std::size_t at = i;
    for (; at > 0 && next.value < sorted[at - 1].value; --at) sorted[at] = sorted[at - 1];
    sorted[at] = next;
  }
  return sorted;
}

double median_of_finite(const std::vector<double>& values) {
  const std::vector<RankValue> sorted = sort_finite(values);
  if (sorted.empty()) return kNotCompared;
  return (sorted[(sorted.size() - 1) / 2].value + sorted[sorted.size() / 2].value) / 2;
}

/// A layer that only some ranks use sets those apart in every step.
bool has_data_of_all(const BucketReport& bucket) {
  return bucket.typical_reach > 0 && !std::ranges::contains(bucket.norms, 0.0);
}

/// Returns the sum of `rows`, which have n values each. The time goes into reading them from
/// memory, which is several times faster at several distant places at once.
std::vector<double> sum_of_rows(const std::vector<const double*>& rows, std::size_t n) {
  constexpr std::size_t kStreams = 8;
  const std::size_t stride = rows.size() / kStreams;
  std::vector<double> sums(n);
  for (std::size_t first = 0; first < stride; ++first) {
    std::array<const double*, kStreams> streams = {};
    for (std::size_t k = 0; k < kStreams; ++k) streams[k] = rows[first + k * stride];
    for (std::size_t i = 0; i < n; ++i) {
      double sum = sums[i];
      for (const double* row : streams) sum += row[i];
      sums[i] = sum;
    }
  }
  for (const double* row : std::span(rows).subspan(kStreams * stride)) {
    for (std::size_t i = 0; i < n; ++i) sums[i] += row[i];
  }
  return sums;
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
  std::vector<const double*> rows;
  rows.reserve(n);
  double all = 0;
  for (std::size_t j = 0; j < n; ++j) {
    if (!std::isfinite(squares[j])) continue;
    rows.push_back(&report.distances[j * n]);
    all += squares[j];
  }
  // The distances are symmetric, and twice a product is squares[i] + squares[j] - D[i, j].
  const std::vector<double> distances = sum_of_rows(rows, n);
  const double count = static_cast<double>(rows.size()) - 2;
  for (std::size_t i = 0; i < n; ++i) {
    const double product = (count * squares[i] + all - distances[i]) / 2;
    products[i] += std::isfinite(squares[i]) ? product : kNotCompared;
  }
}

/// Returns each rank's place in ascending order, or NaN if its value is not finite.
///
/// A rank that has been `found` keeps one place to itself, and would push all others toward the
/// opposite end. Each rank is therefore compared only with those that have not been found.
std::vector<double> places_of(const std::vector<double>& values,
                              const std::vector<std::optional<std::size_t>>& found) {
  const std::vector<RankValue> sorted = sort_finite(values);
  std::vector<double> places(values.size(), kNotCompared);
  double below = 0;
  for (auto next = sorted.begin(); next != sorted.end();) {
    auto end = next;
    double equal = 0;
    for (; end != sorted.end() && end->value == next->value; ++end)
      equal += found[end->rank] ? 0 : 1;
    // Equal values share the mean of their places, which keeps the bound.
    for (; next != end; ++next)
      places[next->rank] = below + (equal - (found[next->rank] ? 0 : 1)) / 2;
    below += equal;
  }
  return places;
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
  add_order(index_of(Statistic::kReach), places_of(reach, found_), 1);
  add_order(index_of(Statistic::kDirection), places_of(products, found_), -1);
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
  Values places = places_of(scale, found_);
  add_order(index_of(Statistic::kLargeNorm), places, 1);
  add_order(index_of(Statistic::kSmallNorm), places, -1);
  for (std::size_t b = 0; b < buckets.size(); ++b) {
    places = places_of(logs[b], found_);
    add_order(index_of(Statistic::kLargeShare, b), places, 1);
    add_order(index_of(Statistic::kSmallShare, b), places, -1);
  }
}

/// A negative `sign` reverses the order.
void OrderTest::add_order(std::size_t statistic, const Values& places, double sign) {
  std::size_t not_found = 0;
  for (std::size_t i = 0; i < ranks_; ++i) not_found += std::isnan(places[i]) || found_[i] ? 0 : 1;
  for (const bool is_found : {false, true}) {
    const auto count = static_cast<double>(not_found + (is_found ? 1 : 0));
    if (count < kFewestCompared) continue;
    const double tilt = kTilt / count;
    // It is the mean of exp(tilt * place) over all places.
    const double normalizer = std::log(std::expm1(kTilt) / std::expm1(tilt) / count);
    for (std::size_t i = 0; i < ranks_; ++i) {
      if (std::isnan(places[i]) || found_[i].has_value() != is_found) continue;
      gains_[statistic][i] = tilt * (sign > 0 ? places[i] : count - 1 - places[i]) - normalizer;
    }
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
  for (std::optional<std::size_t>& statistic : found_) {
    if (statistic == kForgotten) statistic.reset();
  }
  const double limit = std::log(static_cast<double>(ranks_ * sums_.size()) * kStepsPerFalseFinding);
  for (std::size_t statistic = 0; statistic < sums_.size(); ++statistic) {
    Values& sums = sums_[statistic];
    const Values& gains = gains_[statistic];
    for (std::size_t i = 0; i < ranks_; ++i)
      sums[i] = std::min(std::max(sums[i] + gains[i], 0.0), limit);
    for (std::size_t i = 0; i < ranks_; ++i) {
      if (!found_[i]) {
        if (sums[i] == limit) found_[i] = statistic;
      } else if (found_[i] == statistic && sums[i] == 0) {
        found_[i].reset();
      }
    }
  }
}

std::vector<OrderTest::Finding> OrderTest::findings() const {
  std::vector<Finding> findings;
  for (std::size_t i = 0; i < ranks_; ++i) {
    const std::optional<std::size_t>& index = found_[i];
    if (!index || *index == kForgotten) continue;
    const bool is_whole = *index < kWholeStatistics;
    const std::size_t bucket = is_whole ? 0 : (*index - kWholeStatistics) / kBucketStatistics;
    findings.push_back({static_cast<int>(i),
                        static_cast<Statistic>(*index - kBucketStatistics * bucket),
                        is_whole ? -1 : static_cast<int>(bucket)});
  }
  return findings;
}

void OrderTest::forget(int rank) {
  found_.at(static_cast<std::size_t>(rank)) = kForgotten;
  for (Values& sums : sums_) sums[static_cast<std::size_t>(rank)] = 0;
}

}  // namespace byzccl
