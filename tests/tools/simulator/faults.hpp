// SPDX-License-Identifier: MIT
// All the ways in which a rank's messages can go wrong.

#pragma once

#include <functional>
#include <span>
#include <string_view>

#include "tests/tools/simulator/culprit.hpp"

namespace byzccl::test {

struct Fault {
  enum class Of {
    kDelivery,  ///< any message: lost, duplicated, misdirected, etc.
    kTime,      ///< any message: correct but late
    kBytes,     ///< any message: corrupted
    kVectors,   ///< corrupted vector elements
    kPayload,   ///< any payload, checksum or receipt: corrupted
    kWork,      ///< an owner's sums or result: also wrong in its own memory
    kHeaders,   ///< false headers
    kEchoes,    ///< false claims about the headers of others
    kStore,     ///< false store entries, written when some message is due
  };
  std::string_view name;
  Of of;
  /// Sends something, or nothing, in place of a message.
  std::function<void(Culprit& culprit, FaultyTransport& rank, Letter letter)> strike;
  bool repeats = false;  ///< after the first message, it affects all of the same kind
  bool lasts = false;    ///< after the first message, it affects all messages
  bool forges = false;   ///< it writes to the store in the name of other ranks
  bool fits = false;     ///< the checksums match what it sends
  bool delays = false;   ///< each message meets its timeout, but the call exceeds three timeouts

  bool can_strike(Part part) const;
  /// Whether the fault changes what is sent, rather than the timing or the store.
  bool shows() const { return of != Of::kTime && of != Of::kStore; }
};

std::span<const Fault> all_faults();
/// @throws std::runtime_error if there is none of that name
const Fault& fault(std::string_view name);

}  // namespace byzccl::test
