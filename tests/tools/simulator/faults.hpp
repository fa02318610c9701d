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
    kDelivery,  ///< any message: lost, twice, to another rank ..
    kTime,      ///< any message: as it should be, and late
    kBytes,     ///< any message: other bytes
    kVectors,   ///< elements of vectors
    kPayload,   ///< any message of payload: other bytes
    kWork,      ///< an owner's sums or result: wrong in its own memory, too
    kHeaders,   ///< lies in headers
    kEchoes,    ///< lies about the headers of others
    kStore,     ///< lies on the control path, when some message is due
  };
  std::string_view name;
  Of of;
  /// Sends something, or nothing, in place of a message.
  std::function<void(Culprit& culprit, FaultyTransport& rank, Letter letter)> strike;
  bool repeats = false;  ///< it strikes all messages of the part from the first on
  bool lasts = false;    ///< it strikes all messages from the first one on
  bool forges = false;   ///< it writes on the store in the name of other ranks
  bool fits = false;     ///< digests of what it sends fit
  bool delays = false;   ///< it keeps each time limit, but not three of them in a whole call

  bool can_strike(Part part) const;
  /// Whether it shows in what is sent; otherwise in when, or on the store.
  bool shows() const { return of != Of::kTime && of != Of::kStore; }
};

std::span<const Fault> all_faults();
/// @throws std::runtime_error if there is none of that name
const Fault& fault(std::string_view name);

}  // namespace byzccl::test
