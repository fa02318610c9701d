// SPDX-License-Identifier: MIT
#include "csrc/pipeline/report.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/grid.hpp>
#include <cmath>
#include <cstddef>
#include <limits>
#include <numeric>
#include <utility>

namespace byzccl {
namespace {

std::string_view to_text(rules::Failure failure) {
  switch (failure) {
    case rules::Failure::kNone:
      break;
    case rules::Failure::kTooManyBroken:
      return "fewer than n - f vectors lie within finite reach of each other";
  }
  return "";
}

std::vector<double> net_shares(const Plan& plan, const rules::Decision& decision) {
  const std::size_t n = static_cast<std::size_t>(plan.ranks);
  std::vector<double> shares(n, 0.0);
  const rules::Outcome& outcome = *decision.outcome;
  if (outcome.failure != rules::Failure::kNone || outcome.rows == 0) return shares;
  // The outcome is arbitrary if it was read during the replay of a CUDA graph.
  const auto rows = static_cast<std::size_t>(std::clamp<int>(outcome.rows, 0, plan.rows));
  for (std::size_t row = 0; row < rows; ++row) {
    const double* weights = decision.weights + row * n;
    const double count = outcome.divisor > 0 ? std::accumulate(weights, weights + n, 0.0) : 1;
    for (std::size_t i = 0; i < n; ++i) shares[i] += weights[i] / count;
  }
  for (double& share : shares) share /= outcome.rows;
  return shares;
}

constexpr double kNotMeasured = std::numeric_limits<double>::quiet_NaN();

/// Scatters values [voters] to the voters' indices, and fills the rest with `other`.
std::vector<double> spread(const Votes& votes, const double* values, double other) {
  std::vector<double> all(static_cast<std::size_t>(votes.ranks), other);
  for (const int voter : votes.voters) all[voter] = *values++;
  return all;
}

/// [ranks, ranks] from D [voters, voters].
std::vector<double> spread_distances(const Votes& votes, const double* D) {
  const std::size_t ranks = static_cast<std::size_t>(votes.ranks);
  std::vector<double> all(ranks * ranks, kNotMeasured);
  for (const int voter : votes.voters) {
    const std::vector<double> line = spread(votes, D, kNotMeasured);
    std::copy(line.begin(), line.end(), all.begin() + static_cast<std::ptrdiff_t>(voter * ranks));
    D += votes.voters.size();
  }
  return all;
}

/// The voters whose entry in `marks` is not 0.
std::vector<int> marked(const Votes& votes, const std::uint8_t* marks) {
  std::vector<int> voters;
  for (const int voter : votes.voters) {
    if (*marks++ != 0) voters.push_back(voter);
  }
  return voters;
}

/// Returns the value at `place` in ascending order.
double nth_smallest(std::vector<double> values, int place) {
  // The values are arbitrary if they were read during the replay of a CUDA graph.
  std::ranges::replace_if(values, [](double value) { return std::isnan(value); }, rules::kInfinity);
  std::ranges::nth_element(values, values.begin() + place);
  return values[place];
}

}  // namespace

void describe(const Rule& rule, const Plan& plan, const Votes& votes, const double* distances,
              const rules::Decision& decision, Report& report) {
  const rules::Outcome& outcome = *decision.outcome;
  report.rule = to_text(rule);
  report.n = votes.ranks;
  report.participating = votes.voters;
  report.failed = outcome.failure != rules::Failure::kNone;
  report.failure = to_text(outcome.failure);
  report.nan_columns = outcome.nan_columns;
  if (plan.combiner == Combiner::kWeightedSum && outcome.rows == 0 && !report.failed) {
    report.nan_columns = report.d;  // there is no vector to sum
  }
  if (plan.rows > 0) report.weights = spread(votes, net_shares(plan, decision).data(), 0);
  report.previous_weight = outcome.previous_weight;
  if (!plan.needs_distances) return;
  report.typical_reach = outcome.typical_reach;
  const Votes rows = plan.bucket == 0 ? votes : plain_votes(plan.n);
  report.scores = spread(rows, decision.scores, kNotMeasured);
  report.reach = spread(rows, decision.reach, kNotMeasured);
  if (distances != nullptr) report.distances = spread_distances(rows, distances);
  report.broken = marked(rows, decision.broken);
  report.flagged = marked(rows, decision.flagged);
}

void describe_norms(const Votes& votes, const double* squares, Report& report) {
  report.norms = spread(votes, squares, kNotMeasured);
  report.zeros.clear();
  for (const int voter : votes.voters) {
    double& norm = report.norms[static_cast<std::size_t>(voter)];
    norm = std::sqrt(rules::finite_sum_or_infinity(norm));
    if (norm == 0) report.zeros.push_back(voter);
  }
}

void describe_budget(const double* record, Report& report) {
  const auto n = static_cast<std::size_t>(report.n);
  report.typical_step_reach = record[0];
  report.step_reach.assign(n, kNotMeasured);
  std::vector<double> norms;
  for (const int i : report.participating) {
    report.step_reach[i] = record[1 + i];
    const double square = record[1 + n + i];
    if (!(square >= 0)) continue;
    norms.resize(n, kNotMeasured);
    norms[i] = std::sqrt(square);
  }
  report.buckets = {{report.d, report.typical_reach, report.reach, norms, report.flagged}};
}

void describe_before_mixing(const Plan& plan, Report& report) {
  if (plan.nnm_f < 0 || report.distances.empty() || report.failed) return;
  std::vector<std::size_t> rows;
  for (std::size_t row = 0; row < report.reach.size(); ++row) {
    if (!std::isnan(report.reach[row])) rows.push_back(row);
  }
  if (rows.empty()) return;
  const auto n = static_cast<int>(rows.size());
  // A device that counts the votes itself may have fewer rows than the plan, and so a smaller f.
  const int others = n - 1 - std::min(plan.nnm_f, (n - 1) / 2);
  std::vector<double> reaches;
  reaches.reserve(rows.size());
  for (const std::size_t row : rows) {
    std::vector<double> line;
    line.reserve(rows.size());
    for (const std::size_t other : rows) {
      line.push_back(other == row ? 0 : report.distances[row * report.reach.size() + other]);
    }
    report.reach[row] = reaches.emplace_back(nth_smallest(std::move(line), others));
  }
  report.typical_reach = nth_smallest(std::move(reaches), others);
  if (plan.kind != RuleKind::kGuardedMean && plan.kind != RuleKind::kClippedMean) {
    report.flagged = report.broken;
  }
}

void describe_participation(const Rule& rule, const Votes& votes, const double* weights,
                            Report& report) {
  const int n = votes.ranks;
  for (const int voter : votes.voters) {
    if (*weights++ > 0) continue;
    std::erase(report.participating, voter);
    std::erase(report.zeros, voter);
    for (std::vector<double>* values : {&report.scores, &report.reach, &report.norms}) {
      if (!values->empty()) (*values)[voter] = kNotMeasured;
    }
    for (int other = 0; other < n && !report.distances.empty(); ++other) {
      report.distances[voter * n + other] = report.distances[other * n + voter] = kNotMeasured;
    }
  }
  if (!report.failed) return;
  try {
    plan(rule, {.ranks = n, .voters = report.participating, .lowers_f = votes.lowers_f},
         n - static_cast<int>(votes.voters.size()));
  } catch (const InvalidArgument& error) {
    report.failure = error.what();
  }
}

}  // namespace byzccl
