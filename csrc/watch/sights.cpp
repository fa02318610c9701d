// SPDX-License-Identifier: MIT
#include <byzccl/sights.hpp>

#include <algorithm>
#include <byzccl/error.hpp>
#include <cmath>

namespace byzccl::watch {
namespace {

constexpr double kInfinity = std::numeric_limits<double>::infinity();

std::size_t ranks_of(Reports reports) {
  BYZCCL_CHECK(!reports.empty(), "a step needs a report");
  for (const Report* report : reports)
    BYZCCL_CHECK(report->n == reports.front()->n, "the reports of a step must have the same n");
  return static_cast<std::size_t>(reports.front()->n);
}

bool is_listed(const std::vector<int>& ascending, std::size_t rank) {
  return std::ranges::binary_search(ascending, static_cast<int>(rank));
}

double ratio_of(double reach, double typical) {
  if (typical > 0) return reach / typical;
  return reach > 0 ? kInfinity : 1;  // Most ranks are equal.
}

/// A measurement beside the rule fails alone, which shows only in its typical reach.
bool has_failed(const Report* report) {
  return report->failed || std::isinf(report->typical_reach);
}

/// All ranks count as broken in a reduction that has failed closed. This blames the participating
/// ranks that are infinitely far from all others. If that is true of every rank, it blames none.
std::vector<Sight> see_failure(const Report& report) {
  const auto n = static_cast<std::size_t>(report.n);
  std::vector<Sight> sights(n);
  bool has_finite = false;
  for (std::size_t i = 0; i < n && report.distances.size() == n * n; ++i) {
    bool is_finite = false;
    for (std::size_t j = 0; j < n; ++j)
      is_finite |= j != i && report.distances[i * n + j] < kInfinity;
    has_finite |= is_finite;
    is_finite |= !is_listed(report.participating, i);
    sights[i] = {
        .ratio = is_finite ? kNotMeasured : kInfinity, .finite = is_finite, .failed = true};
  }
  if (!has_finite) sights.assign(n, {.is_seen = false});
  return sights;
}

std::vector<Sight> see(const Report& report) {
  if (has_failed(&report)) return see_failure(report);
  const auto n = static_cast<std::size_t>(report.n);
  std::vector<Sight> sights(n);
  for (std::size_t i = 0; i < n; ++i) {
    Sight& sight = sights[i];
    sight.excluded = report.weights.size() == n && report.weights[i] == 0;
    // The rule may measure no distances, or only those between buckets of ranks.
    if (report.reach.size() != n) continue;
    sight.reach = report.reach[i];
    sight.finite = sight.reach != kInfinity;
    sight.ratio = ratio_of(sight.reach, report.typical_reach);
    sight.score = report.scores.at(i);
    sight.flagged = is_listed(report.flagged, i);
  }
  return sights;
}

bool is_worse(const Sight& sight, const Sight& other) {
  if (sight.finite != other.finite) return other.finite;
  return sight.ratio > (std::isnan(other.ratio) ? -1 : other.ratio);
}

std::vector<Sight> see_all(Reports reports) {
  const std::size_t n = ranks_of(reports);
  const Report& last = *reports.back();
  std::vector<Sight> worst = see(*reports.front());
  if (reports.size() == 1 && last.step_reach.empty()) return worst;
  std::vector<double> spent(n);
  double typical = 0;
  bool has_budget = !last.step_reach.empty();
  for (const Report* report : reports) {
    const std::vector<Sight> sights = see(*report);
    for (std::size_t i = 0; i < n; ++i) {
      const bool flagged = worst[i].flagged || sights[i].flagged;
      if (is_worse(sights[i], worst[i])) worst[i] = sights[i];
      worst[i].flagged = flagged;
      if (!std::isnan(sights[i].reach)) spent[i] += sights[i].reach;
    }
    if (!report->failed) typical += report->typical_reach;
    // A budget has not seen the gradients that the history filter has left out.
    has_budget &= report->filtered.empty();
  }
  if (has_budget) {
    spent = last.step_reach;
    typical = last.typical_step_reach;
  }
  for (std::size_t i = 0; i < n; ++i) {
    if (!worst[i].finite || std::isnan(worst[i].ratio)) continue;
    // A budget without any scale has accepted a gradient that only this rank has data for.
    const bool is_alone = has_budget && typical == 0 && !worst[i].flagged;
    worst[i].ratio = is_alone ? 1 : ratio_of(spent.at(i), typical);
  }
  return worst;
}

}  // namespace

StepSights see_step(Reports reports, double threshold) {
  const auto has_ratio = [](const Sight& sight) { return !std::isnan(sight.ratio); };
  StepSights step;
  step.ranks = see_all(reports);
  step.is_measured = std::ranges::any_of(step.ranks, has_ratio);
  const bool has_failure = std::ranges::any_of(reports, has_failed);
  for (std::size_t i = 0; i < step.ranks.size(); ++i) {
    const Sight& sight = step.ranks[i];
    const bool is_absent = !is_listed(reports.front()->participating, i);
    const bool is_zero = std::ranges::all_of(
        reports, [i](const Report* report) { return is_listed(report->zeros, i); });
    if (is_absent || is_zero) (is_absent ? step.absent : step.zeros).push_back(static_cast<int>(i));
    if (has_failure || is_absent || is_zero || sight.flagged || !sight.finite ||
        sight.ratio > threshold || has_ratio(sight) != step.is_measured) {
      step.unusual.push_back(static_cast<int>(i));
    }
  }
  return step;
}

std::size_t worst_reduction(Reports reports, int rank) {
  const auto row = static_cast<std::size_t>(rank);
  BYZCCL_CHECK(row < ranks_of(reports), "there is no rank ", rank);
  std::size_t worst = 0;
  for (std::size_t i = 1; i < reports.size(); ++i) {
    if (is_worse(see(*reports[i])[row], see(*reports[worst])[row])) worst = i;
  }
  return worst;
}

std::optional<std::vector<std::pair<int, int>>> equal_pairs(Reports reports) {
  const std::size_t n = ranks_of(reports);
  std::vector<const double*> tables;
  for (const Report* report : reports) {
    if (n > 1 && report->distances.size() == n * n) tables.push_back(report->distances.data());
  }
  if (tables.empty()) return std::nullopt;
  std::vector<std::pair<int, int>> pairs;
  for (std::size_t i = 0; i < n; ++i) {
    for (std::size_t j = i + 1; j < n; ++j) {
      if (std::ranges::all_of(tables, [&](const double* D) { return D[i * n + j] == 0; }))
        pairs.emplace_back(i, j);
    }
  }
  return pairs;
}

std::vector<double> total_waits(Reports reports) {
  std::vector<double> waited(ranks_of(reports));
  for (const Report* report : reports) {
    const std::vector<double>& waits = report->waits;
    for (std::size_t rank = 0; rank < waits.size(); ++rank)
      waited[rank * waited.size() / waits.size()] += waits[rank];
  }
  return waited;
}

}  // namespace byzccl::watch
