// SPDX-License-Identifier: MIT
// A training step that has ended, as the sources get it.

#pragma once

#include <algorithm>
#include <byzccl/report.hpp>
#include <cstdint>
#include <vector>

namespace byzccl::health {

/// Whether the reduction has failed closed. Other subgroups see only that its sum is not finite.
inline bool has_failed_closed(const Report& report, bool has_subgroups) {
  return has_subgroups ? report.check.finding == ResultFinding::kNotFinite : report.failed;
}

/// On a CUDA device it reaches the sources one step late.
struct Step {
  std::int64_t number = 0;
  /// One for each reduction; there are none under byzccl.verify(). They live during the call.
  std::vector<const Report*> reports = {};

  bool has_failed(bool has_subgroups) const {
    return std::ranges::any_of(
        reports, [&](const Report* report) { return has_failed_closed(*report, has_subgroups); });
  }
};

}  // namespace byzccl::health
