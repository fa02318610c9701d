// SPDX-License-Identifier: MIT
// Fills the fields of a report that follow from a decision, for local aggregates and collectives.

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/grid.hpp>
#include <cmath>
#include <cstddef>
#include <limits>
#include <numeric>
#include <utility>
#include <vector>

#include "csrc/pipeline/decide.hpp"

namespace byzccl {
namespace {

/// Copies `count` float64 values from the device; none if `memory` is null.
std::vector<double> read_doubles(Device& device, const std::shared_ptr<void>& memory,
                                 std::size_t count) {
  std::vector<double> values(memory ? count : 0);
  if (memory) device.read(values.data(), memory.get(), count * sizeof(double));
  return values;
}

/// The net share of a vector is its weight w, divided by the number of ones in its row if the
/// divisor is above 0. If W has several rows, it is the mean over the rows. A decision that failed
/// closed gives every vector share 0.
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

/// @param D         empty if the distances are not reported
/// @param decision  on the host; only its outcome is read if the plan has no selector
void describe_decision(const Plan& plan, const Votes& votes, const std::vector<double>& D,
                       const rules::Decision& decision, Report& report) {
  const rules::Outcome& outcome = *decision.outcome;
  report.n = votes.ranks;
  report.participating = votes.voters;
  report.failed = outcome.failure != rules::Failure::kNone;
  report.failure =
      report.failed ? "fewer than n - f vectors lie within finite reach of each other" : "";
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
  if (!D.empty()) report.distances = spread_distances(rows, D.data());
  report.broken = marked(rows, decision.broken);
  report.flagged = marked(rows, decision.flagged);
}

/// Fills the budget's fields from a rules::BudgetCall::record. Call it last.
void describe_budget(const double* record, Report& report) {
  const auto n = static_cast<std::size_t>(report.n);
  report.typical_step_reach = record[0];
  report.ceiling_reach = record[1 + 4 * n];
  report.widening = 0;
  report.above_ceiling.clear();
  report.step_reach.assign(n, kNotMeasured);
  std::vector<double> norms;
  for (const int i : report.participating) {
    report.step_reach[i] = record[1 + i];
    report.widening = std::max(report.widening, record[1 + 2 * n + i]);
    if (record[1 + 3 * n + i] != 0) report.above_ceiling.push_back(i);
    const double square = record[1 + n + i];
    if (!(square >= 0)) continue;
    norms.resize(n, kNotMeasured);
    norms[i] = std::sqrt(square);
  }
  report.buckets = {{report.d, report.typical_reach, report.reach, norms, report.flagged}};
}

/// After `nnm`, replaces reach and typical_reach by those of its input, because mixed rows often
/// coincide: any other row would look like an outlier. `flagged` then lists only broken rows,
/// unless the rule flags mixed rows itself. Call it after describe_participation().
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

/// Removes the voters whose entry in weights [voters] is 0 from a report of Votes::on_device. If
/// too few remain for the rule, `failure` says so.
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

}  // namespace

void describe_norms(const Votes& votes, const double* squares, Report& report) {
  report.norms = spread(votes, squares, kNotMeasured);
  report.zeros.clear();
  for (const int voter : votes.voters) {
    double& norm = report.norms[static_cast<std::size_t>(voter)];
    norm = std::sqrt(rules::finite_sum_or_infinity(norm));
    if (norm == 0) report.zeros.push_back(voter);
  }
}

void Selection::for_each_block(const BlockVisitor& visit) {
  visit(memory, rules::decision_bytes(plan));
  visit(distances, sizeof(double) * plan.lines * plan.n);
  visit(norms, sizeof(double) * plan.ranks);
  visit(budget_record, sizeof(double) * rules::budget_record_size(votes.ranks));
  if (votes.on_device) visit(votes.on_device->weights, sizeof(double) * plan.ranks);
}

void Selection::describe(const Rule& rule, Device& device, Report& report) const {
  report.rule = to_text(rule);
  std::vector<double> on_host =
      read_doubles(device, memory, rules::decision_bytes(plan) / sizeof(double));
  const auto D = read_doubles(device, distances, static_cast<std::size_t>(plan.lines) * plan.n);
  describe_decision(plan, votes, D, rules::decision_at(plan, on_host.data()), report);
  const auto n = static_cast<std::size_t>(plan.ranks);
  if (norms) {
    describe_norms(votes, read_doubles(device, norms, n).data(), report);
  } else if (distances && plan.has_norm_line() && !plan.has_pre_aggregations()) {
    describe_norms(votes, D.data() + n * n, report);
  }
  if (votes.on_device) {
    describe_participation(rule, votes, read_doubles(device, votes.on_device->weights, n).data(),
                           report);
  }
  describe_before_mixing(plan, report);
  const auto record = read_doubles(device, budget_record, rules::budget_record_size(votes.ranks));
  if (budget_record) describe_budget(record.data(), report);
}

}  // namespace byzccl
