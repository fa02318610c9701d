// SPDX-License-Identifier: MIT
#include "support/reference.hpp"

#include <algorithm>
#include <byzccl/rules/all.hpp>
#include <cmath>
#include <numeric>
#include <stdexcept>

#include "support/reference_choice.hpp"
#include "support/reference_columns.hpp"
#include "support/reference_pre_aggregations.hpp"
#include "support/reference_selection.hpp"
#include "support/vectors.hpp"

namespace byzccl::test {

double combinations(int n, int f) {
  double count = 1;
  for (int k = 1; k <= f; ++k) count = count * (n - f + k) / k;
  return count;
}

namespace {

// The caller's own arguments.
struct Asked {
  const Matrix& x;  ///< before any pre-aggregation
  int own = 0;
  const std::vector<double>& previous;
};

std::vector<int> all_rows(int n) {
  std::vector<int> rows(static_cast<std::size_t>(n));
  std::iota(rows.begin(), rows.end(), 0);
  return rows;
}

void median(Answer& answer, const Matrix& x, int f) {
  columns(answer, x, all_rows(static_cast<int>(x.size())), f,
          [](const Column& sorted, double&) { return Column{middle(sorted)}; });
}

// The distances that a rule needs besides those between rows: for aksel, to the median of the
// vectors, rounded to their dtype; otherwise, to zero.
std::vector<double> line_below(const Rule& rule, const PreAggregated& before, DType dtype,
                               const Matrix& x) {
  if (rule.kind != kind_of<rules::Aksel>) {
    return before.norms.empty() ? squared_norms(before.y, dtype) : before.norms;
  }
  Answer centre;
  median(centre, x, static_cast<int>(x.size() - 1) / 2);
  for (double& value : centre.out) value = quantise(value, dtype);
  return squared_distances_to(centre.out, before.y, dtype);
}

void monna(Answer& answer, const Geometry& g, const Matrix& x, int own) {
  if (std::isinf(g.reach[own])) {
    answer.out.assign(x[0].size(), std::numeric_limits<double>::quiet_NaN());
    answer.magnitude.assign(x[0].size(), 0);
    answer.selected = std::vector<int>{};
    answer.nan_columns = static_cast<std::int64_t>(x[0].size());
    return;
  }
  std::vector<int> others = g.unbroken();
  std::erase(others, own);
  std::vector<int> rows =
      lowest(others, g.distances[own], static_cast<std::size_t>(g.n - g.f - 1), answer.margin);
  rows.push_back(own);
  std::sort(rows.begin(), rows.end());
  average(answer, x, rows);
}

// Selects the row with the smallest sum of distances to the others, added in ascending order.
void medoid(Answer& answer, const Geometry& g, const Matrix& x) {
  const std::vector<int> rows = g.unbroken();
  std::vector<double> sums(static_cast<std::size_t>(g.n), kInfinity);
  for (const int i : rows) {
    std::vector<double> lengths;
    for (const int j : rows) lengths.push_back(std::sqrt(g.distances[i][j]));
    std::sort(lengths.begin(), lengths.end());
    sums[i] = std::accumulate(lengths.begin(), lengths.end(), 0.0);
  }
  const std::vector<int> best = lowest(rows, sums, 1, answer.margin);
  // Different rows can tie for geometric reasons, like the two middle points on a line. Rounding
  // then decides.
  for (const int i : rows) {
    if (sums[i] == sums[best[0]] && g.distances[i][best[0]] > 0) answer.margin = 0;
  }
  average(answer, x, best);
}

// Repeatedly drops the row that is farthest from the mean, using the row sums of D.
void faba(Answer& answer, const Geometry& g, const Matrix& x) {
  std::vector<int> left = g.unbroken();
  while (static_cast<int>(left.size()) > g.n - g.f) {
    int farthest = -1;
    double most = -1;
    std::vector<double> sums;
    for (const int i : left) {
      double sum = 0;
      for (const int j : left) sum += g.distances[i][j];
      sums.push_back(sum);
      if (sum >= most) {
        most = sum;
        farthest = i;
      }
    }
    for (const double sum : sums) answer.margin = std::min(answer.margin, relative_gap(sum, most));
    std::erase(left, farthest);
  }
  average(answer, x, left);
}

// Sets answer.flagged, and returns the other rows.
std::vector<int> flag_outliers(Answer& answer, const Rule& rule, const Geometry& g) {
  const double limit = rule.threshold.value_or(9) * g.typical_reach;
  std::vector<int> rest;
  answer.flagged.clear();
  for (int i = 0; i < g.n; ++i) {
    answer.margin = std::min(answer.margin, relative_gap(g.reach[i], limit));
    (g.broken[i] || g.reach[i] > limit ? answer.flagged : rest).push_back(i);
  }
  return rest;
}

// Scales the flagged rows themselves, and then takes a plain mean. `norms` are squared.
void clipped_mean(Answer& answer, const Rule& rule, const Geometry& g, Matrix x,
                  const std::vector<double>& norms) {
  std::vector<int> rows = flag_outliers(answer, rule, g);
  std::vector<double> usual;
  for (const int i : rows) usual.push_back(norms[i]);
  std::sort(usual.begin(), usual.end());
  const double most = usual[(usual.size() - 1) / 2];
  for (const int i : answer.flagged) {
    if (std::isinf(norms[i])) {
      // If only the sum overflows, the order of summation decides whether the row is dropped.
      const auto fits = [&](double value) { return value * value <= g.largest; };
      if (std::all_of(x[i].begin(), x[i].end(), fits)) {
        answer.margin = 0;
        answer.never_exact = true;
      }
      continue;
    }
    rows.push_back(i);
    if (norms[i] <= most) continue;
    for (double& value : x[i]) value = value / std::sqrt(norms[i]) * std::sqrt(most);
  }
  std::sort(rows.begin(), rows.end());
  average(answer, x, rows);
  // A row that is scaled to zero counts in the divisor, but has no weight.
  if (most > 0) return;
  for (const int i : answer.flagged) {
    if (norms[i] > 0) std::erase(*answer.selected, i);
  }
}

// Moves the flagged rows themselves toward the mean of the others, and then takes a plain mean.
void centered_clipped_mean(Answer& answer, const Rule& rule, const Geometry& g, Matrix x) {
  std::vector<int> rows = flag_outliers(answer, rule, g);
  Column centre(x[0].size());
  for (const int i : rows) {
    for (std::size_t k = 0; k < centre.size(); ++k)
      centre[k] += x[i][k] / static_cast<double>(rows.size());
  }
  const auto distance_of = [&](int i) {
    double distance = 0;
    for (std::size_t k = 0; k < centre.size(); ++k)
      distance = std::hypot(distance, x[i][k] - centre[k]);
    return distance;
  };
  std::vector<double> usual;
  usual.reserve(rows.size());
  for (const int i : rows) usual.push_back(distance_of(i));
  std::sort(usual.begin(), usual.end());
  const double most = g.typical_reach == 0 ? 0 : usual[(usual.size() - 1) / 2];
  // The rule takes this distance from D, in which one that is nearly 0 is lost to rounding.
  if (g.typical_reach > 0 && !answer.flagged.empty() && most < 0.01 * usual.back()) {
    answer.margin = 0;
    answer.never_exact = true;
  }
  for (const int i : answer.flagged) {
    if (std::isinf(g.reach[i]) || most == 0) continue;
    const double share = std::min(1.0, most / distance_of(i));
    for (std::size_t k = 0; k < centre.size(); ++k)
      x[i][k] = centre[k] + share * (x[i][k] - centre[k]);
    rows.push_back(i);
  }
  std::sort(rows.begin(), rows.end());
  average(answer, x, rows);
}

void distance_rule(Answer& answer, const Rule& rule, const Geometry& g, const Matrix& x,
                   const std::vector<double>& line, const Asked& asked) {
  const std::vector<int> rows = g.unbroken();
  const std::size_t kept = static_cast<std::size_t>(g.n - g.f);
  const std::int64_t q = rule.neighbors.value_or(g.n - g.f - 2);
  switch (rule.kind) {
    case kind_of<rules::Krum>:
    case kind_of<rules::MultiKrum>: {
      const std::int64_t m = rule.kind == kind_of<rules::Krum> ? 1 : rule.m.value_or(g.n - g.f - 2);
      const std::vector<double> scores = krum_scores(g, rows, static_cast<std::size_t>(q));
      return average(answer, x, lowest(rows, scores, static_cast<std::size_t>(m), answer.margin));
    }
    case kind_of<rules::Mda>: {
      const SmallestSet set = combinations(g.n, g.f) * g.n <= 3e6 ? smallest_set_by_enumeration(g)
                                                                  : smallest_set_by_cover(g);
      answer.margin = std::min(answer.margin, set.margin);
      return average(answer, x, set.rows);
    }
    case kind_of<rules::Bulyan>:
      return bulyan(answer, g, x);
    case kind_of<rules::MultiBulyan>:
      return multi_bulyan(answer, g, x);
    case kind_of<rules::Aksel>: {
      const auto m = static_cast<std::size_t>(rule.m.value_or((g.n + 1) / 2));
      return average(answer, x, lowest(rows, line, m, answer.margin));
    }
    case kind_of<rules::Cge>:
      return average(answer, x, lowest(rows, line, kept, answer.margin));
    case kind_of<rules::Monna>:
      return monna(answer, g, x, asked.own);
    case kind_of<rules::Smea>:
      return smea(answer, g, x);
    case kind_of<rules::Caf>:
      return caf(answer, g, x);
    case kind_of<rules::Faba>:
      return faba(answer, g, x);
    case kind_of<rules::GeometricMedian>:
      return geometric_median(answer, g, x, rule.iterations.value_or(32));
    case kind_of<rules::Medoid>:
      return medoid(answer, g, x);
    case kind_of<rules::CenteredClipping>:
      return centered_clipping(answer, g, x, rule, asked.previous);
    case kind_of<rules::GuardedMean>:
      return average(answer, x, flag_outliers(answer, rule, g));
    case kind_of<rules::ClippedMean>:
      if (rule.centered == 1) return centered_clipped_mean(answer, rule, g, x);
      return clipped_mean(answer, rule, g, x, line);
    default:
      throw std::logic_error("no reference for " + to_text(rule));
  }
}

// Applies the rule to the rows after pre-aggregation. An absent row is NaN in every column.
Answer rule_alone(const Rule& rule, const PreAggregated& before, DType dtype, const Asked& asked) {
  const Matrix& x = before.y;
  const std::vector<int>& present = before.present;
  const int n = static_cast<int>(x.size());
  const int f = static_cast<int>(rule.f.value_or((n - 1) / 2));
  Answer answer;
  if (rule.kind == kind_of<rules::Mean>) {
    average(answer, x, present);
    return answer;
  }
  if (rule.kind == kind_of<rules::Median>) {
    median(answer, x, f);
    return answer;
  }
  if (rule.kind == kind_of<rules::TrimmedMean>) {
    columns(answer, x, all_rows(n), f, [&](const Column& sorted, double&) {
      return Column(sorted.begin() + f, sorted.end() - f);
    });
    return answer;
  }
  if (rule.kind == kind_of<rules::SignMajority>) {
    columns(answer, x, all_rows(n), f, majority);
    return answer;
  }
  const std::size_t kept = static_cast<std::size_t>(n - f);
  if (rule.kind == kind_of<rules::Meamed>) {
    columns(answer, x, all_rows(n), f, [&](const Column& sorted, double& margin) {
      return nearest(sorted, middle(sorted), kept, margin);
    });
    return answer;
  }
  if (rule.kind == kind_of<rules::Phocas>) {
    columns(answer, x, all_rows(n), f, [&](const Column& sorted, double& margin) {
      const double sum = std::accumulate(sorted.begin() + f, sorted.end() - f, 0.0);
      return nearest(sorted, sum / (n - 2 * f), kept, margin);
    });
    return answer;
  }
  const Geometry g = geometry(x, f, dtype);
  answer.has_distances = true;
  answer.distances = g.distances;
  answer.reach = g.reach;
  answer.typical_reach = g.typical_reach;
  answer.margin = g.margin;
  answer.failed = std::isinf(g.typical_reach);
  for (int i = 0; i < n; ++i) {
    if (g.broken[i]) answer.broken.push_back(i);
  }
  answer.flagged = answer.broken;
  if (answer.failed) {
    answer.out.assign(x[0].size(), std::numeric_limits<double>::quiet_NaN());
    answer.magnitude.assign(x[0].size(), 0);
    return answer;
  }
  if (n == 1) {
    average(answer, x, {0});
  } else {
    distance_rule(answer, rule, g, x, line_below(rule, before, dtype, asked.x), asked);
  }
  return answer;
}

}  // namespace

Answer reference(const Rule& rule, const Matrix& x, DType dtype, int own, std::int64_t step,
                 const std::vector<double>& previous) {
  const PreAggregated before = apply_pre_aggregations(rule, x, dtype, step);
  Answer answer;
  answer.failed = before.failed;
  if (before.failed) {
    answer.broken = all_rows(static_cast<int>(before.y.size()));
    answer.out.assign(x[0].size(), std::numeric_limits<double>::quiet_NaN());
    answer.magnitude.assign(x[0].size(), 0);
    return answer;
  }
  answer = rule_alone(rule, before, dtype, {x, own, previous});
  answer.margin = std::min(answer.margin, before.margin);
  if (before.count == 0) return answer;
  answer.never_exact = true;
  answer.mixed_columns = true;
  answer.selected.reset();
  if (before.broken) answer.broken = *before.broken;
  return answer;
}

}  // namespace byzccl::test
