// SPDX-License-Identifier: MIT
// Attacks on messages, in which a malicious rank sends different data to different peers.

#pragma once

#include <byzccl/attack.hpp>
#include <byzccl/transport.hpp>
#include <functional>
#include <memory>

namespace byzccl {

/// Wraps `inner` in a transport that alters what this rank sends. Headers, sums of distances and
/// counts are sent unchanged: the rank follows the protocol, so the protocol's own checks cannot
/// detect the attack.
///
/// - `equivocate(scale=1)`: the rank sends its own vector times -scale to every second rank,
///   counted from its right neighbour; the other ranks get the vector unchanged.
/// - `tamper(scale=1)`: the rank multiplies by -scale the vectors that it relays (`ring`) or the
///   columns that it reduced for the others (`sharded`).
///
/// The rank's own vectors and results stay correct. Products are rounded once to the element type.
/// docs/reference/attacks.md says which rank ends up with which values. Only Integrity::kChecked
/// detects any of it (docs/internals/threat_model.md).
///
/// Pass the transport directly to a Communicator. A Node, or another transport that wraps this one,
/// does not tag the contents of messages, so its first payload throws Error.
///
/// @throws InvalidArgument if the attack does not act on messages
std::shared_ptr<Transport> deceiving_transport(std::shared_ptr<Transport> inner,
                                               const Attack& attack);

/// Like the overload above, but alters a message only if `is_active` is null or returns true, so
/// that an attack can begin at a later step. The communicator's thread calls it.
std::shared_ptr<Transport> deceiving_transport(std::shared_ptr<Transport> inner,
                                               const Attack& attack,
                                               std::function<bool()> is_active);

}  // namespace byzccl
