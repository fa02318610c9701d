// SPDX-License-Identifier: MIT
// Finds ranks that repeatedly send the same gradient as another rank.

#pragma once

#include <byzccl/sights.hpp>
#include <cstdint>
#include <map>
#include <set>
#include <utility>
#include <vector>

namespace byzccl::health {

/// Counts the consecutive steps in which the distance between two ranks is exactly 0.
class EqualGradients {
 public:
  /// Ranks are reported after `k` such steps, or after `later` if they have differed before. Ranks
  /// that accumulate gradients are equal by chance in the passes in which they add zeros.
  EqualGradients(std::int64_t k, std::int64_t later) : k_(k), later_(later) {}

  /// Takes a report for each reduction of a step, and returns the groups of ranks that have reached
  /// that many steps, each group only once. A step that measured no distances does not count.
  std::vector<std::set<int>> observe(watch::Reports reports);
  /// Returns for how many steps the first two ranks of a group have been equal.
  std::int64_t streak(const std::set<int>& group) const;

 private:
  using Pair = std::pair<int, int>;

  std::int64_t k_;
  std::int64_t later_;
  std::int64_t steps_ = 0;
  std::map<Pair, std::int64_t> streaks_;
  std::set<Pair> reported_;
};

}  // namespace byzccl::health
