// SPDX-License-Identifier: MIT
// Runs a scenario in which a group continues without its lost ranks.

#pragma once

#include <string>
#include <vector>

#include "tests/tools/simulator/group.hpp"
#include "tests/tools/simulator/losses/loss_scenario.hpp"

namespace byzccl::test {

struct LossPlay {
  Play play;
  std::vector<bool> lied;  ///< [rank] whether its Lie was triggered
  std::size_t words = 0;   ///< the number of keys left on the store
};

LossPlay play(const LossScenario& scenario);

/// A line for each call of each rank.
std::string to_text(const LossPlay& play);

}  // namespace byzccl::test
