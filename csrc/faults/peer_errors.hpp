// SPDX-License-Identifier: MIT
// The kinds of PeerError that change what a rank says in its fault report.

#pragma once

#include <byzccl/transport.hpp>
#include <string>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// A wait has ended before its timeout, because another rank has reported a failure or a fused
/// kernel has given up. See FaultReport::was_interrupted.
class InterruptedError : public PeerError {
 public:
  InterruptedError() : PeerError(kAny, true, "another rank has given up") {}
  InterruptedError(int peer, const std::string& what) : PeerError(peer, true, what) {}
};

/// The network library has reported an error. The text is its own, and usually has the address of
/// the peer or the name of the network card.
class NetworkError : public PeerError {
 public:
  explicit NetworkError(const std::string& reason) : PeerError(kAny, false, reason) {}
};

/// Adds to `report` what the kind of `error` says.
inline void note_cause(const PeerError& error, FaultReport& report) {
  report.was_interrupted = dynamic_cast<const InterruptedError*>(&error) != nullptr;
  if (dynamic_cast<const NetworkError*>(&error) != nullptr) report.detail = error.what();
}

}  // namespace byzccl::collective
