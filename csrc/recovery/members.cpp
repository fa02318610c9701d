// SPDX-License-Identifier: MIT
#include "csrc/recovery/members.hpp"

#include <algorithm>
#include <cstddef>
#include <iterator>
#include <limits>
#include <numeric>
#include <utility>

namespace byzccl::recovery {

std::string listed(const std::vector<int>& ranks) {
  std::string text;
  for (const int rank : ranks) text += concat(text.empty() ? "" : ", ", rank);
  return text;
}

Members Members::all(int size) {
  Members members{size, std::vector<int>(static_cast<std::size_t>(size))};
  std::iota(members.ranks.begin(), members.ranks.end(), 0);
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

Ballot Members::for_core(Ballot ballot) const {
  std::vector<int> ignored;
  for (const int rank : ballot.ignored) {
    const auto found = std::lower_bound(ranks.begin(), ranks.end(), rank);
    if (found == ranks.end() || *found != rank) continue;
    ignored.push_back(static_cast<int>(found - ranks.begin()));
  }
  ballot.ignored = std::move(ignored);
  return ballot;
}

Report Members::for_callers(Report report) const {
  if (are_all()) return report;
  const auto n = static_cast<std::size_t>(size);
  const auto spread = [&](std::vector<double>& values, double other) {
    if (values.empty()) return;
    std::vector<double> all(n, other);
    for (std::size_t i = 0; i < ranks.size(); ++i) {
      all[static_cast<std::size_t>(ranks[i])] = values[i];
    }
    values = std::move(all);
  };
  constexpr double kNotMeasured = std::numeric_limits<double>::quiet_NaN();
  spread(report.weights, 0);
  spread(report.waits, 0);
  spread(report.norms, kNotMeasured);
  report.zeros = named(std::move(report.zeros));
  report.n = size;
  report.participating = named(std::move(report.participating));
  for (Healed& healed : report.healed) {
    if (healed.owner >= 0) healed.owner = named({healed.owner}).front();
    healed.ranks = named(std::move(healed.ranks));
  }
  // After `bucketing`, these fields are indexed by bucket and not by rank.
  if (report.scores.size() != ranks.size()) return report;
  spread(report.scores, kNotMeasured);
  spread(report.reach, kNotMeasured);
  if (!report.distances.empty()) {
    std::vector<double> all(n * n, kNotMeasured);
    for (std::size_t i = 0; i < ranks.size(); ++i) {
      for (std::size_t j = 0; j < ranks.size(); ++j) {
        all[static_cast<std::size_t>(ranks[i]) * n + static_cast<std::size_t>(ranks[j])] =
            report.distances[i * ranks.size() + j];
      }
    }
    report.distances = std::move(all);
  }
  report.broken = named(std::move(report.broken));
  report.flagged = named(std::move(report.flagged));
  spread(report.step_reach, kNotMeasured);
  for (BucketReport& bucket : report.buckets) {
    spread(bucket.reach, kNotMeasured);
    spread(bucket.norms, kNotMeasured);
    bucket.flagged = named(std::move(bucket.flagged));
  }
  return report;
}

TransportError Members::for_callers(const TransportError& error) const {
  return TransportError(for_callers(std::string(error.what())), named(error.suspects()),
                        error.contested());
}

std::string Members::for_callers(const std::string& text) const {
  if (are_all()) return text;
  return concat(text, " (these numbers count the ranks that were left: ", listed(ranks), ")");
}

}  // namespace byzccl::recovery
