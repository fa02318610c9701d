// SPDX-License-Identifier: MIT
// The promises that honest ranks rely on, whatever bad ones do, and the ones that are still weak.

#pragma once

#include <cstdint>
#include <span>
#include <string>
#include <string_view>
#include <vector>

#include "tests/tools/simulator/group.hpp"

namespace byzccl::test {

enum class Promise : std::uint8_t {
  kTypedEnd,      ///< a call gives a result, a MismatchError or a TransportError
  kInTime,        ///< within three time limits
  kRightResult,   ///< the rule over what each rank sent, and over honest vectors as they are
  kSameResult,    ///< the same bits on all honest ranks
  kSameWords,     ///< those that fail say the same, unless they contest it
  kFairBlame,     ///< an honest rank names a bad one, or one that has left after its last call
  kNoFalseAlarm,  ///< without bad ranks nothing fails
};
std::string_view name(Promise promise);

/// An act of a bad rank that nobody can detect yet.
enum class Deed : std::uint8_t {
  kAlteredSums,    ///< an owner (sharded) told other sums of distances than it had
  kAlteredResult,  ///< an owner sent another shard of the result
  kAlteredRelay,   ///< a relay (ring) passed on other bytes
  kAlteredCount,   ///< another number of NaN columns, for the report
  kMiscalculated,  ///< an owner gave all the same wrong sums or result, and may not have been
                   ///< audited
  kForgedWords,    ///< it wrote on the store in the name of another rank
  kColluded,       ///< two bad ranks at least accused honest ones
  kDelayed,        ///< it kept the time limit of each message, and no more
};

/// A deed that breaks a promise today. docs/internals/threat_model.md tells users of each.
struct Weakness {
  Deed deed;
  Promise promise;
  std::string_view words;
};
std::span<const Weakness> weaknesses();

struct Breach {
  Promise promise;
  std::string how;
  const Weakness* known = nullptr;  ///< null: a bug, of the library or of the simulator
};

/// All promises that were not kept.
std::vector<Breach> breaches_of(const Scenario& scenario, const Play& play);

}  // namespace byzccl::test
