// SPDX-License-Identifier: MIT
// The address on which a transport for headers should connect, so that it uses NCCL's network.

#pragma once

#include <optional>
#include <string>

namespace byzccl {

/// Returns the numeric address of the interface that NCCL_SOCKET_IFNAME selects, or nullopt if the
/// host name should be used. A job on CPUs may inherit a value that could not serve NCCL, so one
/// that matches nothing, or that selects the loopback interface by a "^", is ignored.
/// @param beside_nccl  the ranks also use NCCL. Without the variable, its default interface then
///     replaces a host name that does not resolve, or that resolves to the loopback interface
std::optional<std::string> control_address(bool beside_nccl);

}  // namespace byzccl
