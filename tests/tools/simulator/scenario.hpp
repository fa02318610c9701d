// SPDX-License-Identifier: MIT
// A scenario for a group of ranks: their calls, and which ranks are bad. A seed determines it.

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
    kWithoutVector,  ///< passes a null pointer, so the call is rejected
    kTwice,          ///< repeats the call
    kNot,            ///< skips the call
    kNeverAgain,
    kThenAborts,
    kThenLeaves,   ///< destroys its communicator while the call is in flight
    kAfterRestart  ///< with a new communicator over the same connections
  };
  Of of = Of::kAllReduce;
  int root = 0;
  std::string rule = "krum(f=1)";
  DType dtype = DType::kFloat32;
  std::vector<std::int64_t> adds{100};  ///< d of each bucket; only all_reduce has several
  double scale = 1;                     ///< a factor on the vector's values
  std::chrono::milliseconds late{0};    ///< the delay before the call
  How how = How::kAsPlanned;
  bool has_layout = false;   ///< whether the ballot announces the buckets
  std::size_t odd_add = 0;   ///< the bucket to which `late` and kWithoutVector apply
  bool has_history = false;  ///< whether several buckets pass a new history filter
};

/// A way in which a bad caller differs from the others.
struct Whim {
  std::string_view name;
  void (*change)(Call& call, std::chrono::milliseconds limit);
};
std::span<const Whim> all_whims();

/// Suspends the whole process of a rank at an arbitrary point.
struct Halt {
  enum class Then {
    kNothing,     ///< it never resumes
    kDies,        ///< its connections close
    kGoesOn,      ///< it resumes after half a timeout
    kGoesOnLate,  ///< it resumes after one and a half timeouts
  };
  int turns = 0;  ///< the turns that its threads get before the suspension
  Then then = Then::kNothing;
};

struct Villain {
  int rank = 0;
  const Fault* fault = nullptr;  ///< the fault in its messages; null: none
  Aim aim = {};
  const Whim* whim = nullptr;  ///< the deviation in its calls; null: none
  int whim_step = 0;
  std::optional<Halt> halt = {};  ///< only on virtual time
};

struct Scenario {
  std::uint64_t seed = 0;
  int n = 3;  ///< ranks
  /// The promises are those of the protocols alone. damaged_link_test.cpp has the test of results.
  CommunicatorOptions options = {.tests_results = false};
  std::vector<Call> calls = {Call{}};  ///< in order
  std::vector<Villain> villains = {};
  std::chrono::milliseconds latest{0};  ///< the largest random delay before a rank's call
  bool virtual_time = true;

  const Villain* villain(int rank) const;
  /// How many false accusers all calls withstand together, if `lost` ranks have left.
  int tolerated_accusers(int lost = 0) const;
};

/// Draws 3 to 13 vectors with 0 to (n - 1) / 2 bad ranks. Some scenarios split the vectors into 2
/// or 3 parts with integrity checks, some are sketched and maybe planned, and some have voters of 2
/// or 3 ranks. Half of those under `sharded` announce their buckets.
Scenario scenario_of(std::uint64_t seed);

/// Describes the scenario, for debugging.
std::string to_text(const Scenario& scenario);

}  // namespace byzccl::test
