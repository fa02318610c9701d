// SPDX-License-Identifier: MIT
// Turns measured times into the entries of a FusedTable.

#pragma once

#include <algorithm>
#include <cstdint>
#include <map>
#include <vector>

#include "csrc/path/fused_table.hpp"

namespace byzccl::bench {

/// The times for one size. Unavailable paths are omitted.
struct TimedPaths {
  std::int64_t bytes = 0;
  std::map<FusedPath, double> seconds;
};

/// Switches to another path only if it is at least 5 % faster, because a smaller gain may be noise.
inline std::vector<FusedTable::Line> fastest_paths(int ranks, Algorithm algorithm,
                                                   const std::vector<TimedPaths>& sizes) {
  constexpr double kNoise = 1.05;
  std::vector<FusedTable::Line> lines;
  for (const auto& [bytes, seconds] : sizes) {
    const auto fastest = std::min_element(seconds.begin(), seconds.end(),
                                          [](auto& a, auto& b) { return a.second < b.second; });
    if (fastest == seconds.end()) continue;
    if (!lines.empty()) {
      const auto last = seconds.find(lines.back().path);
      if (last != seconds.end() && last->second <= kNoise * fastest->second) continue;
    }
    lines.push_back({ranks, algorithm, lines.empty() ? 0 : bytes, fastest->first});
  }
  return lines;
}

}  // namespace byzccl::bench
