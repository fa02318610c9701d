// SPDX-License-Identifier: MIT
// Ranks that fail while they meet, before there is a communicator: over the store they agree on
// whom to name, as the ranks of a communicator do.

#pragma once

#include <byzccl/error.hpp>
#include <byzccl/transport.hpp>
#include <chrono>
#include <cstdint>
#include <string>
#include <vector>

namespace byzccl {

/// A rank's view of the failure.
struct MeetingFailure {
  enum class Kind : std::uint8_t {
    kTimedOut,       ///< not all ranks came in time: `missed`, and who says nothing now
    kFoundFailing,   ///< another rank gave up first; `missed` kept this one for half of its time
    kBrokeProtocol,  ///< `peer` wrote what no rank writes: `detail`
    kGaveUp,         ///< this rank itself cannot come: `detail`
  };

  Kind kind = Kind::kTimedOut;
  int peer = 0;
  std::string detail = {};
  std::vector<int> missed = {};  ///< empty: it is not known whom
};

/// The error that all ranks of the group throw alike. Writes on the store of `transport` what this
/// rank saw, reads for a part of `timeout` what the others saw, and takes the first verdict that
/// stands. No message travels. @param context  begins the text of the verdict
TransportError agree_on_failure(Transport& transport, const MeetingFailure& seen,
                                std::chrono::milliseconds timeout, const std::string& context);

/// Leaves a word for the others before this rank stops.
void announce_failure(Transport& transport, const std::string& reason) noexcept;

/// The keys that an earlier failure among the ranks of `transport` may have left on its store.
/// Empty if no rank has reported a failure there.
std::vector<std::string> keys_of_failure(Transport& transport);

}  // namespace byzccl
