// SPDX-License-Identifier: MIT
#include "csrc/faults/circles.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <set>
#include <utility>

namespace byzccl::collective {
namespace {

constexpr std::size_t kMaxSuspects = 3;

/// The rank that `rank` was stuck on before any verdict, or -1 if there is none.
int awaited_by(int rank, const Statements& words) {
  if (const FaultReport* const own = words.report_of(rank); own != nullptr && !own->after_verdict) {
    return own->was_stuck && !own->peers.empty() ? own->peers.front() : -1;
  }
  const auto answered = words.stuck_on.find(rank);
  return answered == words.stuck_on.end() ? -1 : answered->second;
}

}  // namespace

std::vector<int> Circle::suspects() const {
  if (ranks.size() > kMaxSuspects) return {};
  std::vector<int> suspects = ranks;
  std::sort(suspects.begin(), suspects.end());
  return suspects;
}

std::vector<Circle> circles_in(const Statements& words) {
  std::vector<Circle> circles;
  std::set<int> all;
  for (const auto& entry : words.fault_reports) all.insert(entry.first);
  for (const auto& entry : words.stuck_on) all.insert(entry.first);
  // Each rank waits for at most one other, so no rank needs a second visit.
  while (!all.empty()) {
    std::vector<int> ranks;
    int next = *all.begin();
    for (; all.erase(next) > 0; next = awaited_by(next, words)) ranks.push_back(next);
    ranks.erase(ranks.begin(), std::ranges::find(ranks, next));
    if (ranks.size() < 2) continue;
    std::ranges::rotate(ranks, std::ranges::min_element(ranks));
    circles.push_back({ranks});
  }
  std::ranges::sort(circles, {}, [](const Circle& circle) {
    return std::pair(circle.ranks.size(), circle.ranks.front());
  });
  return circles;
}

std::string explain(const Circle& circle, const JobRanks& job_ranks) {
  const std::vector<int> ranks = job_ranks.of_each(circle.ranks);
  std::string text = concat("rank ", ranks[0], " waits for rank ", ranks[1]);
  for (std::size_t i = 2; i < ranks.size(); ++i) {
    text += concat(", rank ", ranks[i - 1], " for rank ", ranks[i]);
  }
  return concat(text, ", and rank ", ranks.back(), " for rank ", ranks[0],
                ": a message between them has vanished, or one of them holds it back");
}

}  // namespace byzccl::collective
