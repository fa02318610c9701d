// SPDX-License-Identifier: MIT
// The guarantees that honest ranks rely on, whatever bad ranks do, and their known weaknesses.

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
  kInTime,        ///< a call ends within three timeouts
  kRightResult,   ///< the rule over what bad ranks sent and the unchanged honest vectors
  kSameResult,    ///< results are bitwise identical on all honest ranks
  kSameWords,     ///< failed ranks give the same message, unless they contest the verdict
  kFairBlame,     ///< an honest rank blames a bad one, or one that has exited after its last call
  kNoFalseAlarm,  ///< without bad ranks nothing fails
};
std::string_view name(Promise promise);

/// An act of a bad rank that cannot be detected yet.
enum class Deed : std::uint8_t {
  kAlteredSums,    ///< an owner (sharded) sent false partial distances
  kAlteredResult,  ///< an owner sent a false shard of the result
  kAlteredRelay,   ///< a relay (ring) forwarded altered bytes
  kAlteredCount,   ///< a rank sent a false count of NaN columns for the report
  kMiscalculated,  ///< an owner sent everyone the same wrong data, possibly without an audit
  kForgedWords,    ///< a rank wrote to the store in the name of another rank
  kColluded,       ///< more than f bad ranks accused honest ones
  kDelayed,        ///< a rank delayed each message, but by less than the timeout
};

/// A deed that currently violates a guarantee. docs/reference/threat_model.md documents each one.
struct Weakness {
  Deed deed;
  Promise promise;
  std::string_view words;
};
std::span<const Weakness> weaknesses();

struct Breach {
  Promise promise;
  std::string how;
  const Weakness* known = nullptr;  ///< null: a bug in the library or in the simulator
};

/// Returns all violated guarantees.
std::vector<Breach> breaches_of(const Scenario& scenario, const Play& play);

}  // namespace byzccl::test
