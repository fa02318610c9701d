// SPDX-License-Identifier: MIT
// What a watch sees of the ranks in one step, given what the job knows about them.

#pragma once

#include <byzccl/sights.hpp>
#include <optional>
#include <set>
#include <vector>

namespace byzccl::health {

/// What the job knows about its ranks in a step.
struct Circumstances {
  std::set<int> ignored = {};  ///< They are not observed.
  std::set<int> faulty = {};   ///< These ignored ranks count as excluded.
};

struct RankSight : watch::Sight {
  /// Whether its gradient was exactly zero, unlike most. It has no value if the rank was not seen.
  std::optional<bool> zero = std::nullopt;
  bool sends_zeros = false;   ///< Unlike `zero`, it also holds if that is so for most ranks.
  bool participates = false;  ///< whether it is neither absent nor ignored
  /// The rank of a voter whose norm explains why the voter is an outlier or zero.
  std::optional<int> member = std::nullopt;

  bool is_zero() const { return zero.value_or(false); }
  bool is_outlier(double threshold) const { return !finite || ratio > threshold; }
};

/// It has one entry for each rank of the reports.
using Observation = std::vector<RankSight>;

Observation observe_ranks(watch::Reports reports, double threshold, const Circumstances& known);

/// Whether most gradients are as large as a GradScaler makes them. It raises its scale until
/// float16 overflows, and some healthy rank is then the first.
bool may_be_scaled(watch::Reports reports);

}  // namespace byzccl::health
