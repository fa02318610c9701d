// SPDX-License-Identifier: MIT
// The promises to honest ranks when others are lost.

#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "tests/tools/simulator/losses/loss_play.hpp"

namespace byzccl::test {

struct LossBreach {
  std::string_view promise;
  std::string how;
  std::string_view known;  ///< a weakness that docs/internals/threat_model.md has; empty: a bug
};

/// All promises that were not kept.
std::vector<LossBreach> breaches_of(const LossScenario& scenario, const LossPlay& play);

}  // namespace byzccl::test
