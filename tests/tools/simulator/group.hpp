// SPDX-License-Identifier: MIT
// Plays a scenario: every rank runs the library's own code.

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
    kNone,  ///< it did not call, or never learned
    kDone,
    kMismatch,  ///< MismatchError
    kLost,      ///< TransportError
    kRefused,   ///< InvalidArgument
    kOther,     ///< an error that no caller should ever see
  };
  Kind kind = Kind::kNone;
  std::vector<Bytes> given = {};  ///< [adds] the vector
  std::vector<Bytes> got = {};    ///< [adds] where the result goes
  Report report = {};
  std::string message = {};
  std::vector<int> suspects = {};
  std::vector<int> among = {};  ///< the ranks that were in it, where some may be lost
  Clock::duration took{0};
};

/// Makes a call, and notes how it ended.
void note_end(Ending& ending, const std::function<void()>& call);

class Simulation;
/// Waits until the whole process has stopped, which the simulation sees to, and does the rest.
/// @param close  closes its connections
void carry_out(const Halt& halt, Simulation& simulation, int process,
               std::chrono::milliseconds limit, const std::function<void()>& close);

struct Play {
  std::vector<std::vector<Ending>> endings;        // [rank][call]
  std::vector<std::shared_ptr<Culprit>> culprits;  // [rank]; null: honest
};

/// After a TransportError a rank calls once more, which must fail alike, and then no more.
Play play(const Scenario& scenario);

/// A line for each call of each rank.
std::string to_text(const Play& play);

}  // namespace byzccl::test
