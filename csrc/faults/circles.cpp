// SPDX-License-Identifier: MIT
#include "csrc/faults/circles.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <cstddef>
#include <set>

#include "csrc/faults/ranks.hpp"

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
  for (const int lowest : all) {
    std::vector<int> ranks = {lowest};
    int next = awaited_by(lowest, words);
    while (next > lowest && !contains(ranks, next)) {
      ranks.push_back(next);
      next = awaited_by(next, words);
    }
    if (next == lowest && ranks.size() > 1) circles.push_back({ranks});
  }
  std::ranges::stable_sort(circles, {}, [](const Circle& circle) { return circle.ranks.size(); });
  return circles;
}

std::string explain(const Circle& circle) {
  const std::vector<int>& ranks = circle.ranks;
  std::string text = concat("rank ", ranks[0], " waits for rank ", ranks[1]);
  for (std::size_t i = 2; i < ranks.size(); ++i) {
    text += concat(", rank ", ranks[i - 1], " for rank ", ranks[i]);
  }
  return concat(text, ", and rank ", ranks.back(), " for rank ", ranks[0],
                ": a message between them has vanished, or one of them holds it back");
}

}  // namespace byzccl::collective
