// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/observation.hpp"

#include <algorithm>
#include <cmath>

namespace byzccl::health {
namespace {

/// Returns the voter's rank whose norm is 0, or explains the voter's deviation.
std::optional<int> explaining_member(const Report& report, int voter, const RankSight& sight) {
  const int size = report.ranks_per_voter;
  const std::vector<double>& norms = report.norms;
  const int first = voter * size;
  const int end = first + size;
  if (end > std::ssize(norms)) return std::nullopt;
  if (sight.is_zero()) {
    for (int rank = first; rank < end; ++rank) {
      if (norms[rank] == 0) return rank;
    }
    return std::nullopt;
  }
  std::vector<double> others;
  for (int rank = 0; rank < std::ssize(norms); ++rank) {
    if (rank / size != voter && std::isfinite(norms[rank])) others.push_back(norms[rank]);
  }
  if (others.empty()) return std::nullopt;
  const auto usual = others.begin() + (std::ssize(others) - 1) / 2;
  std::ranges::nth_element(others, usual);
  std::optional<int> farthest;
  double most = -1;
  for (int rank = first; rank < end; ++rank) {
    const double change = std::abs(norms[rank] - *usual);  // NaN marks non-participants.
    if (change > most) {
      most = change;
      farthest = rank;
    }
  }
  // A fault that keeps the norm, such as a wrong sign, leaves the farthest norm to chance. A rank
  // moves its voter's mean by at least the change of its norm, divided by the voter's size.
  if (sight.finite && most / size < std::sqrt(sight.reach) / 3) return std::nullopt;
  return farthest;
}

}  // namespace

Observation observe_ranks(watch::Reports reports, double threshold, const Circumstances& known) {
  const watch::StepSights step = watch::see_step(reports, threshold);
  Observation sights;
  sights.reserve(step.ranks.size());
  for (const watch::Sight& sight : step.ranks) {
    RankSight& added = sights.emplace_back(RankSight{sight});
    added.participates = true;
    if (sight.is_seen) added.zero = false;
  }
  for (const int rank : step.absent) sights[rank].participates = false;
  const bool are_zeros_few = 2 * step.zeros.size() <= sights.size() - step.absent.size();
  for (const int rank : step.zeros) {
    RankSight& sight = sights[rank];
    if (are_zeros_few) sight.zero = true;
    sight.sends_zeros = true;
  }
  for (const int voter : step.unusual) {
    RankSight& sight = sights[voter];
    if (reports.front()->ranks_per_voter > 1 && (sight.is_zero() || sight.is_outlier(threshold)))
      sight.member = explaining_member(*reports.front(), voter, sight);
  }
  for (const int rank : known.ignored) {
    const bool is_absent = !sights.at(rank).participates;
    sights[rank] = RankSight{{.excluded = is_absent && known.faulty.contains(rank)}};
  }
  return sights;
}

bool may_be_scaled(watch::Reports reports) {
  return std::ranges::any_of(reports, [](const Report* report) {
    const double reach =
        report->typical_step_reach != 0 ? report->typical_step_reach : report->typical_reach;
    return reach > 1e6 && std::isfinite(reach);
  });
}

}  // namespace byzccl::health
