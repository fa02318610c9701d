// SPDX-License-Identifier: MIT
// The source that warns of a step in which more than f gradients are above the ceiling.
//
// The rule measures outliers against the typical reach of the same step. More than f huge gradients
// raise that reach itself, so none of them is flagged, and only the earlier steps show the jump.

#pragma once

#include <cstdint>

#include "csrc/health/findings.hpp"
#include "csrc/health/step.hpp"

namespace byzccl::health {

class CeilingBreaches {
 public:
  static constexpr const char* kName = "ceiling";

  /// Takes each step once. The findings differ between subgroups.
  Findings after_step(const Step& step);
  /// Call it when a checkpoint was loaded.
  void resume() { steps_ = 0; }

 private:
  std::int64_t steps_ = 0;
  double usual_ = 0;    // the typical reach of the last step
  double ceiling_ = 0;  // its Report::ceiling_reach
  double known_ = 0;    // the largest reach that has lasted, or has passed as a rare sample
};

}  // namespace byzccl::health
