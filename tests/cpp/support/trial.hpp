// SPDX-License-Identifier: MIT
// Runs one reduction with injected faults, and records the outcome on each rank.

#pragma once

#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "support/faulty_transport.hpp"
#include "support/ranks.hpp"

namespace byzccl::test {

inline constexpr int kRanks = 5;
inline constexpr int kCulprit = 3;
inline constexpr std::int64_t kColumns = 5 * 1024;  ///< five tiles
inline constexpr std::chrono::milliseconds kTimeout{30'000};

/// The outcome of one rank's reduction.
struct Fate {
  bool finished = false;
  std::string message;
  std::vector<int> suspects;
  Clock::duration took{0};
};

using Plans = std::function<FaultPlan(int rank)>;

/// Gives `plan` to the culprit, and no fault to the other ranks.
Plans only_culprit(FaultPlan plan);

struct Trial {
  Algorithm algorithm = Algorithm::kSharded;
  const char* rule = "krum(f=1)";
  Plans plan_of = [](int) { return FaultPlan{}; };
  bool culprit_calls = true;
  int reductions = 1;
  std::uint64_t seed = 1;  ///< the simulation's seed
};

/// Reduces float32 [kColumns] on all ranks in a simulation, with kTimeout and chunks of 1024 bytes.
/// The culprit is released when the others are done. Returns the outcome of each rank.
std::vector<Fate> try_out(const Trial& trial);

}  // namespace byzccl::test
