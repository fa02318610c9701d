// SPDX-License-Identifier: MIT
// Failures during rendezvous, before a communicator exists. The ranks agree through the store on
// whom to blame, as the ranks of a communicator do.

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
    kTimedOut,       ///< not all ranks arrived in time; blames `missed` and silent ranks
    kFoundFailing,   ///< another rank failed first; `missed` delayed this one for half its timeout
    kBrokeProtocol,  ///< `peer` wrote invalid data; see `detail`
    kGaveUp,         ///< this rank itself cannot join; see `detail`
  };

  Kind kind = Kind::kTimedOut;
  int peer = 0;
  std::string detail = {};
  std::vector<int> missed = {};  ///< the ranks that this rank waited for; empty if unknown
  int f = 1;  ///< a rank that answers is blamed alone only if more than f others accuse it
  std::vector<int> job_ranks = {};  ///< as in CommunicatorOptions
};

/// Returns the error that all ranks of the group throw. It writes this rank's observation to the
/// store of `transport`, reads the other ranks' observations for a fraction of `timeout`, and
/// adopts the first decision that is stored. It sends no messages.
/// @param context  the prefix of the decision's text
TransportError agree_on_failure(Transport& transport, const MeetingFailure& seen,
                                std::chrono::milliseconds timeout, const std::string& context);

/// Writes `reason` to the store for the other ranks before this rank stops.
void announce_failure(Transport& transport, const std::string& reason) noexcept;

/// The keys that an earlier failure among the ranks of `transport` may have left on its store.
/// Empty if no rank has reported a failure there.
std::vector<std::string> keys_of_failure(Transport& transport);

}  // namespace byzccl
