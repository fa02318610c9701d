// SPDX-License-Identifier: MIT
// Runs a scenario, in which every rank executes the library's own code.

#pragma once

#include <byzccl/report.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "support/ranks.hpp"
#include "tests/tools/simulator/scenario.hpp"

namespace byzccl::test {

/// How one call of one rank ended.
struct Ending {
  enum class Kind {
    kNone,  ///< the rank did not call, or the call never ended
    kDone,
    kMismatch,  ///< MismatchError
    kLost,      ///< TransportError
    kRefused,   ///< InvalidArgument
    kOther,     ///< an error that no caller should ever see
  };
  Kind kind = Kind::kNone;
  std::vector<Bytes> given = {};  ///< [buckets] the input
  std::vector<Bytes> got = {};    ///< [buckets] the output
  Report report = {};
  std::string message = {};
  std::vector<int> suspects = {};
  std::vector<int> among = {};  ///< the participating ranks, if ranks can be lost
  Clock::duration took{0};
};

/// Makes a call, and records how it ended.
void note_end(Ending& ending, const std::function<void()>& call);

class Simulation;
/// Waits until the simulation has suspended the process, and then carries out `halt.then`.
/// @param close  closes the process's connections
void carry_out(const Halt& halt, Simulation& simulation, int process,
               std::chrono::milliseconds limit, const std::function<void()>& close);

struct Play {
  std::vector<std::vector<Ending>> endings;        // [rank][call]
  std::vector<std::shared_ptr<Culprit>> culprits;  // [rank]; null: honest
};

/// After a TransportError, an honest rank makes one more call, which must fail in the same way.
Play play(const Scenario& scenario);

/// A line for each call of each rank.
std::string to_text(const Play& play);

}  // namespace byzccl::test
