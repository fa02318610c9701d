// SPDX-License-Identifier: MIT
// The guarantees to honest ranks when other ranks are lost.

#pragma once

#include <string>
#include <string_view>
#include <vector>

#include "tests/tools/simulator/losses/loss_play.hpp"

namespace byzccl::test {

struct LossBreach {
  std::string_view promise;
  std::string how;
  std::string_view known;  ///< a weakness listed in docs/reference/threat_model.md; empty: a bug
};

/// Returns all violated guarantees.
std::vector<LossBreach> breaches_of(const LossScenario& scenario, const LossPlay& play);

}  // namespace byzccl::test
