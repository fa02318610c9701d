// SPDX-License-Identifier: MIT
// Chooses the address at which other ranks can reach this process.

#pragma once

#include <cstdint>

#include "csrc/transport/socket_interface.hpp"

namespace byzccl::nccl {

using transport::HostAddress;

/// Processes with the same number share a loopback interface. Containers on one host may not.
std::uint64_t loopback_id();

/// Returns an address with port 0, following NCCL_SOCKET_IFNAME and NCCL_SOCKET_FAMILY.
/// @param is_local  all ranks share the loopback interface, which is then used instead
/// @throws Error if those variables match no interface, which NCCL does not accept either
HostAddress host_address(bool is_local);

}  // namespace byzccl::nccl
