// SPDX-License-Identifier: MIT
// Attacks on messages, in which a malicious rank sends different data to different peers, and
// a simulated link that alters them.

#pragma once

#include <byzccl/attack.hpp>
#include <byzccl/transport.hpp>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <span>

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
/// detects any of it (docs/reference/threat_model.md).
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

/// What a defective link does. The communicator's threads call both functions.
struct LinkDefect {
  /// Whether a message or sum of so many elements goes wrong.
  std::function<bool(std::int64_t elements)> strikes;
  /// Changes a copy of those elements in host memory.
  std::function<void(std::span<std::byte>, DType)> alter;
  /// If false, only the terms of a sum are altered, so all ranks get the same wrong result.
  bool alters_results = false;
  /// The replays of a CUDA graph cannot call `alter`. If this is set, a sum that goes wrong during
  /// the capture does so in every replay: each byte of its middle element gets this value.
  std::optional<std::uint8_t> captured_byte = std::nullopt;
};

/// Wraps `inner` in a transport that silently alters vectors, for drills. On the CPU it alters the
/// columns that this rank sends. On a device it alters the transport's own sums, and outside of
/// CUDA graphs it waits for the device each time. The protocol's own messages stay intact. Pass the
/// transport directly to a Communicator.
/// @throws InvalidArgument if `inner` or a function is null
std::shared_ptr<Transport> defective_transport(std::shared_ptr<Transport> inner, LinkDefect defect);

}  // namespace byzccl
