// SPDX-License-Identifier: MIT
// A plan for a group of ranks: their calls, and which of them are bad. A seed makes one.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/options.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tests/tools/simulator/culprit.hpp"
#include "tests/tools/simulator/faults.hpp"

namespace byzccl::test {

/// One call as a rank makes it.
struct Call {
  enum class Of { kAllReduce, kReduce, kReduceScatter };
  enum class How {
    kAsPlanned,
    kWithoutVector,  ///< it refuses: a null pointer
    kTwice,          ///< and once more
    kNot,            ///< it goes on with the next one
    kNeverAgain,
    kThenAborts,
    kThenLeaves,   ///< destroys its communicator while the call is under way
    kAfterRestart  ///< with a new communicator over the same connections
  };
  Of of = Of::kAllReduce;
  int root = 0;
  std::string rule = "krum(f=1)";
  DType dtype = DType::kFloat32;
  std::vector<std::int64_t> adds{100};  ///< d of each; more than one for an all_reduce alone
  double scale = 1;                     ///< of the vector's values
  std::chrono::milliseconds late{0};    ///< it waits so long before
  How how = How::kAsPlanned;
};

/// A way in which a bad caller differs from the others.
struct Whim {
  std::string_view name;
  void (*change)(Call& call, std::chrono::milliseconds limit);
};
std::span<const Whim> all_whims();

/// The whole process of a rank stops, wherever it is.
struct Halt {
  enum class Then {
    kNothing,     ///< it never goes on
    kDies,        ///< and its connections close
    kGoesOn,      ///< after half the time limit
    kGoesOnLate,  ///< after one and a half
  };
  int turns = 0;  ///< of its threads, before
  Then then = Then::kNothing;
};

struct Villain {
  int rank = 0;
  const Fault* fault = nullptr;  ///< of its messages; null: they are right
  Aim aim = {};
  const Whim* whim = nullptr;  ///< of its caller; null: it calls as all do
  int whim_step = 0;
  std::optional<Halt> halt = {};  ///< on virtual time alone
};

struct Scenario {
  std::uint64_t seed = 0;
  int n = 3;  ///< ranks
  CommunicatorOptions options = {};
  std::vector<Call> calls = {Call{}};  ///< one after the other
  std::vector<Villain> villains = {};
  std::chrono::milliseconds latest{0};  ///< honest ranks call up to so much later than others
  bool virtual_time = true;

  const Villain* villain(int rank) const;
};

/// 3 to 13 vectors with up to (n - 1) / 2 bad ranks, none in some. A few lie in 2 or 3 parts, where
/// ranks check each other, a few are sketched, and a few are those of voters of 2 or 3 ranks.
Scenario scenario_of(std::uint64_t seed);

/// In words, to find out what went wrong.
std::string to_text(const Scenario& scenario);

}  // namespace byzccl::test
