// SPDX-License-Identifier: MIT
#include "support/reference_pre_aggregations.hpp"

#include <algorithm>
#include <cmath>
#include <numeric>

#include "support/reference_choice.hpp"
#include "support/reference_selection.hpp"

namespace byzccl::test {
namespace {

// Returns the next output of SplitMix64, and advances `state`.
std::uint64_t split_mix(std::uint64_t& state) {
  state += 0x9e3779b97f4a7c15ull;
  std::uint64_t z = state;
  z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9ull;
  z = (z ^ (z >> 27)) * 0x94d049bb133111ebull;
  return z ^ (z >> 31);
}

void bucketing(PreAggregated& made, std::int64_t s, std::int64_t seed, std::int64_t step) {
  std::uint64_t at = static_cast<std::uint64_t>(step);
  std::uint64_t state = static_cast<std::uint64_t>(seed) ^ split_mix(at);
  state = split_mix(state);
  std::vector<std::size_t> order(made.y.size());
  std::iota(order.begin(), order.end(), 0u);
  for (std::size_t i = order.size() - 1; i > 0; --i) {
    std::swap(order[i], order[split_mix(state) % (i + 1)]);
  }
  Matrix buckets;
  for (std::size_t first = 0; first < order.size(); first += static_cast<std::size_t>(s)) {
    const std::size_t end = std::min(order.size(), first + static_cast<std::size_t>(s));
    std::vector<std::size_t> members(order.begin() + static_cast<std::ptrdiff_t>(first),
                                     order.begin() + static_cast<std::ptrdiff_t>(end));
    std::sort(members.begin(), members.end());
    std::vector<double> mean(made.y[0].size(), 0);
    for (std::size_t c = 0; c < mean.size(); ++c) {
      for (const std::size_t i : members) mean[c] += made.y[i][c];
      mean[c] /= static_cast<double>(members.size());
    }
    buckets.push_back(mean);
  }
  made.y = buckets;
}

void remove(PreAggregated& made, int row) {
  std::fill(made.y[row].begin(), made.y[row].end(), std::numeric_limits<double>::quiet_NaN());
  std::erase(made.present, row);
}

// Clips rows to the squared norm `most`. A clipped row has exactly that norm by definition.
void shorten(PreAggregated& made, double most) {
  for (std::size_t i = 0; i < made.norms.size(); ++i) {
    double& norm = made.norms[i];
    if (std::isinf(norm)) {
      remove(made, static_cast<int>(i));
    } else if (norm > most) {
      for (double& value : made.y[i]) value *= std::sqrt(most) / std::sqrt(norm);
      norm = most;
    }
  }
}

void nnm(PreAggregated& made, int f, DType dtype) {
  const Geometry g = geometry(made.y, f, dtype);
  made.margin = std::min(made.margin, g.margin);
  made.failed = std::isinf(g.typical_reach);
  if (made.failed) return;
  made.broken.emplace();
  made.norms.clear();
  const Matrix x = made.y;
  for (int i = 0; i < g.n; ++i) {
    if (g.broken[i]) {
      made.broken->push_back(i);
      remove(made, i);
      continue;
    }
    std::vector<int> others = g.unbroken();
    std::erase(others, i);
    std::vector<int> near =
        lowest(others, g.distances[i], static_cast<std::size_t>(g.n - f - 1), made.margin);
    near.push_back(i);
    std::sort(near.begin(), near.end());
    Answer mean;
    average(mean, x, near);
    made.y[i] = mean.out;
  }
}

}  // namespace

PreAggregated apply_pre_aggregations(const Rule& rule, const Matrix& x, DType dtype,
                                     std::int64_t step) {
  PreAggregated made;
  made.y = x;
  if (rule.before.bucketing) {
    ++made.count;
    bucketing(made, *rule.before.bucketing->s, rule.before.bucketing->seed.value_or(0), step);
  }
  const std::int64_t n = static_cast<std::int64_t>(made.y.size());
  made.present.resize(made.y.size());
  std::iota(made.present.begin(), made.present.end(), 0);
  const auto tolerated = [&](const PreAggregation& s) {
    return s.f ? *s.f : rule.f ? *rule.f : (n - 1) / 2;
  };
  if (rule.before.scaling) {
    ++made.count;
    made.norms = squared_norms(made.y, dtype);
    const double tau = rule.before.scaling->tau.value_or(0);
    double most = tau * tau;
    if (rule.before.scaling->kind == PreAggregationKind::kArc) {
      std::vector<double> sorted = made.norms;
      std::sort(sorted.rbegin(), sorted.rend());
      const std::int64_t f = tolerated(*rule.before.scaling);
      most = sorted[static_cast<std::size_t>(2 * f * (n - f) / n)];
    }
    shorten(made, most);
  }
  if (rule.before.nnm) {
    ++made.count;
    nnm(made, static_cast<int>(tolerated(*rule.before.nnm)), dtype);
  }
  return made;
}

}  // namespace byzccl::test
