// SPDX-License-Identifier: MIT
#include "csrc/recovery/members.hpp"

#include <algorithm>
#include <byzccl/step_budget.hpp>
#include <cstddef>
#include <iterator>
#include <limits>
#include <numeric>
#include <utility>

namespace byzccl::recovery {

Members Members::all(int size) {
  Members members{size, std::vector<int>(static_cast<std::size_t>(size))};
  std::ranges::iota(members.ranks, 0);
  return members;
}

std::vector<int> Members::lost() const {
  const std::vector<int> first = all(size).ranks;
  std::vector<int> lost;
  std::set_difference(first.begin(), first.end(), ranks.begin(), ranks.end(),
                      std::back_inserter(lost));
  return lost;
}

std::vector<int> Members::named(std::vector<int> numbers) const {
  for (int& number : numbers) number = ranks.at(static_cast<std::size_t>(number));
  return numbers;
}

Members Members::voters() const {
  Members voters{size / ranks_per_voter, {}};
  for (const int rank : ranks) {
    if (rank % ranks_per_voter == 0) voters.ranks.push_back(rank / ranks_per_voter);
  }
  return voters;
}

void Members::spread(std::vector<double>& values, double lost) const {
  if (values.empty()) return;
  std::vector<double> all(static_cast<std::size_t>(size), lost);
  for (std::size_t i = 0; i < ranks.size(); ++i)
    all[static_cast<std::size_t>(ranks[i])] = values[i];
  values = std::move(all);
}

Ballot Members::for_core(Ballot ballot) const {
  if (ballot.budget && !are_all()) ballot.budget->forget_loaded_ranks();
  if (ballot.history && !are_all()) ballot.history->renumber(voters().size, voters().ranks);
  if (ballot.ignored.empty()) return ballot;
  const std::vector<int> left = voters().ranks;
  std::vector<int> ignored;
  for (const int voter : ballot.ignored) {
    const auto found = std::lower_bound(left.begin(), left.end(), voter);
    if (found == left.end() || *found != voter) continue;
    ignored.push_back(static_cast<int>(found - left.begin()));
  }
  ballot.ignored = std::move(ignored);
  return ballot;
}

Report Members::for_callers(Report report) const {
  if (are_all()) return report;
  constexpr double kNotMeasured = std::numeric_limits<double>::quiet_NaN();
  spread(report.waits, 0);
  spread(report.norms, kNotMeasured);
  for (Healed& healed : report.healed) {
    if (healed.owner >= 0) healed.owner = named({healed.owner}).front();
    healed.ranks = named(std::move(healed.ranks));
  }
  report.check.differing_ranks = named(std::move(report.check.differing_ranks));
  const Members rows = voters();
  const std::vector<int>& left = rows.ranks;
  rows.spread(report.weights, 0);
  report.zeros = rows.named(std::move(report.zeros));
  report.filtered = rows.named(std::move(report.filtered));
  report.above_ceiling = rows.named(std::move(report.above_ceiling));
  report.n = rows.size;
  report.participating = rows.named(std::move(report.participating));
  // After `bucketing`, these fields are indexed by bucket and not by voter.
  if (report.scores.size() != left.size()) return report;
  rows.spread(report.scores, kNotMeasured);
  rows.spread(report.reach, kNotMeasured);
  if (!report.distances.empty()) {
    const auto n = static_cast<std::size_t>(rows.size);
    std::vector<double> all(n * n, kNotMeasured);
    for (std::size_t i = 0; i < left.size(); ++i) {
      for (std::size_t j = 0; j < left.size(); ++j) {
        all[static_cast<std::size_t>(left[i]) * n + static_cast<std::size_t>(left[j])] =
            report.distances[i * left.size() + j];
      }
    }
    report.distances = std::move(all);
  }
  report.broken = rows.named(std::move(report.broken));
  report.flagged = rows.named(std::move(report.flagged));
  rows.spread(report.step_reach, kNotMeasured);
  for (BucketReport& bucket : report.buckets) {
    rows.spread(bucket.reach, kNotMeasured);
    rows.spread(bucket.norms, kNotMeasured);
    bucket.flagged = rows.named(std::move(bucket.flagged));
  }
  return report;
}

TransportError Members::for_callers(const TransportError& error) const {
  return TransportError(error.what(), named(error.suspects()), error.contested());
}

}  // namespace byzccl::recovery
