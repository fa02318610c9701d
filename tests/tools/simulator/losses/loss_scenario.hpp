// SPDX-License-Identifier: MIT
// A plan for a group that goes on without lost ranks: who is lost, and who lies meanwhile.

#pragma once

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

/// A caller's mistake in one call, which must then fail on all ranks.
struct Mistake {
  enum class Kind {
    kRefusal,     ///< the rank notices it, and does not wait for the others
    kOtherRule,   ///< than the others use
    kAfterwards,  ///< another rule in the exchange after the result, which only a liar does
  };

  int rank = 0;
  std::size_t call = 0;  ///< not the last one: a rank that ends after a failed call is missed
  Kind kind = Kind::kRefusal;
};

struct LossScenario {
  struct Lying {
    const Lie* lie = nullptr;
    int spared = 0;  ///< so many of the words that it could strike are true
  };

  Scenario group;                  ///< all calls are an all_reduce of one vector
  std::map<int, Lying> lies = {};  ///< by rank; each is one of the group's villains
  /// From then on a process of the job wants to join that is missing at first.
  std::optional<std::chrono::milliseconds> newcomer = {};
  std::vector<Mistake> mistakes = {};  ///< at most one in a call

  /// Null if the rank makes that call as it should.
  const Mistake* mistake_of(int rank, std::size_t call) const;
  int job_size() const { return group.n + (newcomer ? 1 : 0); }
  /// Whether the rank may fail, but says nothing false.
  bool only_stops(int rank) const;
};

/// 3 to 9 ranks with up to (n - 1) / 2 bad ones. The first of them is lost in most scenarios.
LossScenario loss_scenario_of(std::uint64_t seed);

/// In words, to find out what went wrong.
std::string to_text(const LossScenario& scenario);

}  // namespace byzccl::test
