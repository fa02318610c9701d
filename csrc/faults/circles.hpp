// SPDX-License-Identifier: MIT
// Ranks that wait for each other in a circle. No protocol here has such a circle, so one of these
// ranks holds a message back, or a link between two of them loses it. Pure functions.

#pragma once

#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

struct Circle {
  std::vector<int> ranks;  ///< each waits for the next, the last for the first; that is the lowest

  /// Its ranks, ascending. None if there are more than three: a bad rank must not take more honest
  /// ones along by keeping them waiting than it can by a lie.
  std::vector<int> suspects() const;
};

/// The shortest come first. Only ranks that were stuck when they failed, or are so still, count,
/// and only before any verdict. It takes longer to get stuck than from the first report to the
/// verdict, so they all waited at the same time.
std::vector<Circle> circles_in(const Statements& words);

/// "rank 0 waits for rank 3, and rank 3 for rank 0: ..."
std::string explain(const Circle& circle);

}  // namespace byzccl::collective
