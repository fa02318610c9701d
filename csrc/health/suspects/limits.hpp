// SPDX-License-Identifier: MIT
// The thresholds at which a rank becomes a suspect.

#pragma once

#include <algorithm>
#include <byzccl/health.hpp>
#include <cstdint>
#include <limits>

namespace byzccl::health {

/// WatchOptions describes the members.
struct Limits {
  double threshold = WatchOptions().threshold;
  std::int64_t k = WatchOptions().k;
  std::int64_t m = WatchOptions().m;

  /// The number of consecutive outlier steps that rules out chance. k is not enough, because
  /// healthy ranks with small batches reach it.
  std::int64_t lasting() const { return std::max(k, m / 2); }
  /// The threshold of a huge outlier, which is ten times as far away as an ordinary one.
  double huge() const { return 100 * threshold; }
  /// After this many steps, the ranks have shown what is common in their data.
  std::int64_t settled() const { return windows(5); }
  /// A rank is also a suspect if it is a huge outlier in k of this many steps.
  std::int64_t long_window() const { return windows(50); }

  /// @throws InvalidArgument
  void check() const {
    BYZCCL_CHECK(threshold >= 1, "threshold must be at least 1, got ", threshold);
    BYZCCL_CHECK(1 <= k && k <= m, "k must be from 1 to m, got k = ", k, ", m = ", m);
  }

 private:
  std::int64_t windows(std::int64_t count) const {
    return count * std::min(m, std::numeric_limits<std::int64_t>::max() / count);
  }
};

}  // namespace byzccl::health
