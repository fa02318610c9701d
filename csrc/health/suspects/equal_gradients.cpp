// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/equal_gradients.hpp"

#include <algorithm>
#include <iterator>

namespace byzccl::health {

std::vector<std::set<int>> EqualGradients::observe(watch::Reports reports) {
  auto pairs = watch::equal_pairs(reports);
  if (!pairs) return {};
  // Batches without a loss give zeros, whatever their data.
  std::erase_if(*pairs, [&](const Pair& pair) {
    return std::ranges::all_of(reports, [&](const Report* report) {
      return std::ranges::binary_search(report->zeros, pair.first);
    });
  });
  ++steps_;
  const std::int64_t needed = steps_ == k_ ? k_ : later_;
  std::map<Pair, std::int64_t> streaks;
  std::map<int, int> lowest;            // the lowest rank that each rank equals
  std::map<int, std::size_t> group_of;  // by that rank
  std::vector<std::set<int>> groups;
  for (const Pair& pair : *pairs) {  // They ascend.
    const auto [rank, other] = pair;
    const auto before = streaks_.find(pair);
    const std::int64_t streak = before == streaks_.end() ? 1 : before->second + 1;
    streaks.emplace_hint(streaks.end(), pair, streak);
    lowest.try_emplace(other, rank);
    if (streak != needed || !reported_.insert(pair).second) continue;
    const int first = lowest.try_emplace(rank, rank).first->second;
    const auto [group, is_new] = group_of.try_emplace(first, groups.size());
    if (is_new) groups.emplace_back();
    groups[group->second].insert({rank, other});
  }
  streaks_ = std::move(streaks);
  return groups;
}

std::int64_t EqualGradients::streak(const std::set<int>& group) const {
  if (group.size() < 2) return k_;
  const auto found = streaks_.find({*group.begin(), *std::next(group.begin())});
  return found == streaks_.end() ? k_ : found->second;
}

}  // namespace byzccl::health
