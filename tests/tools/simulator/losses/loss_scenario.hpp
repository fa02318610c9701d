// SPDX-License-Identifier: MIT
// A scenario for a group that continues without lost ranks: which ranks are lost, and which
// misbehave during the recovery.

#pragma once

#include <byzccl/attack.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <map>
#include <optional>
#include <string>
#include <vector>

#include "tests/tools/simulator/losses/lies.hpp"
#include "tests/tools/simulator/scenario.hpp"

namespace byzccl::test {

/// A usage error in one call, which must then fail on all ranks.
struct Mistake {
  enum class Kind {
    kRefusal,     ///< the rank rejects the call, and does not wait for the others
    kOtherRule,   ///< the rank uses a different rule than the others
    kAfterwards,  ///< a different rule in the confirming exchange; only a malicious rank does this
  };

  int rank = 0;
  std::size_t call = 0;  ///< not the last call: a rank that exits after a failed call is missed
  Kind kind = Kind::kRefusal;
};

struct LossScenario {
  struct Lying {
    const Lie* lie = nullptr;
    int spared = 0;  ///< the number of matching writes that are correct first
  };

  struct Deceit {
    Attack attack;  ///< an attack on messages
    std::size_t first_call = 0;
  };

  Scenario group;                  ///< each call is an all_reduce of one vector
  std::map<int, Lying> lies = {};  ///< by rank; each is one of the group's villains
  /// The time from which an initially missing process of the job wants to join.
  std::optional<std::chrono::milliseconds> newcomer = {};
  std::vector<Mistake> mistakes = {};  ///< at most one per call
  std::map<int, Deceit> deceits = {};  ///< by rank; each is a villain without another fault

  /// Returns null if the rank makes that call correctly.
  const Mistake* mistake_of(int rank, std::size_t call) const;
  int job_size() const { return group.n + (newcomer ? 1 : 0); }
  /// Whether the rank may fail, but sends and writes nothing false.
  bool only_stops(int rank) const;
};

/// Draws 3 to 9 ranks with up to (n - 1) / 2 bad ones. In most scenarios the first bad rank is
/// lost.
LossScenario loss_scenario_of(std::uint64_t seed);

/// Describes the scenario, for debugging.
std::string to_text(const LossScenario& scenario);

}  // namespace byzccl::test
