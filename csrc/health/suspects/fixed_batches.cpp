// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/fixed_batches.hpp"

#include <algorithm>
#include <cmath>
#include <cstddef>

namespace byzccl::health {
namespace {

/// The cost grows with the square of the number of ranks, and a sample shows as much.
constexpr std::size_t kSampledRanks = 16;
constexpr int kAveragedSteps = 32;
/// With new batches, a pair's correlation is 0, with a standard deviation of 0.09 in the long run.
/// With fixed ones it is between 0.5 under L-BFGS and nearly 1 under Adam.
constexpr double kLikelyCorrelation = 0.25;
constexpr double kCertainCorrelation = 0.45;
constexpr double kChanceCorrelation = 0.1;

/// Returns for each sampled rank the sum of its finite distances from the other sampled ones.
std::vector<double> sum_sampled_distances(watch::Reports reports) {
  const auto n = static_cast<std::size_t>(reports.front()->n);
  const std::size_t count = std::min(n, kSampledRanks);
  std::vector<double> sums(count);
  for (const Report* report : reports) {
    if (report->failed || report->distances.size() != n * n) return {};
    for (std::size_t i = 0; i < count; ++i) {
      for (std::size_t j = 0; j < count; ++j) {
        const double distance = report->distances[i * n / count * n + j * n / count];
        if (std::isfinite(distance)) sums[i] += distance;
      }
    }
  }
  return sums;
}

}  // namespace

void FixedBatches::Pair::add(double next) {
  if (!std::isfinite(next) || next == 0) return;  // A rank is absent, or the two are equal.
  if (contrast != 0) {
    // It is between -1 and 1, so that no single step outweighs the others.
    const double now = 2 * contrast * next / (contrast * contrast + next * next);
    steps = std::min(steps + 1, kAveragedSteps);
    correlation += (now - correlation) / steps;
  }
  contrast = next;
}

void FixedBatches::observe(watch::Reports reports) {
  const std::vector<double> sums = sum_sampled_distances(reports);
  if (sums.empty()) return;
  pairs_.resize(sums.size() * (sums.size() - 1) / 2);
  std::vector<double> correlations;
  bool have_enough_steps = false;
  auto pair = pairs_.begin();
  for (std::size_t i = 0; i < sums.size(); ++i) {
    for (std::size_t j = 0; j < i; ++j, ++pair) {
      pair->add(std::log(sums[i] / sums[j]));
      correlations.push_back(pair->correlation);
      have_enough_steps = have_enough_steps || pair->steps == kAveragedSteps;
    }
  }
  if (correlations.empty()) return;
  const auto quartile = correlations.begin() + (std::ssize(correlations) - 1) / 4;
  std::ranges::nth_element(correlations, quartile);
  correlation_ = *quartile;
  are_certain_ =
      have_enough_steps && correlation_ > (are_certain_ ? kChanceCorrelation : kCertainCorrelation);
}

bool FixedBatches::are_likely() const { return are_certain_ || correlation_ > kLikelyCorrelation; }

}  // namespace byzccl::health
