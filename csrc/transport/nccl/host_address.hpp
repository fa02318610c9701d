// SPDX-License-Identifier: MIT
// Chooses the address at which other ranks can reach this process.

#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <cstdint>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl::nccl {

union HostAddress {
  sockaddr_in6 v6;  // It comes first, so that {} clears all bytes.
  sockaddr_in v4;
  sockaddr any;
};

/// Processes with the same number share a loopback interface. Containers on one host may not.
std::uint64_t loopback_id();

/// Returns the index of the interface that NCCL prefers among `names`.
/// @param filter  the value of NCCL_SOCKET_IFNAME, or ""
/// @throws Error if none matches
std::size_t choose_interface(const std::vector<std::string>& names, std::string_view filter);

/// Returns an address with port 0, following NCCL_SOCKET_IFNAME and NCCL_SOCKET_FAMILY.
/// @param is_local  all ranks share the loopback interface, which is then used instead
/// @throws Error if those variables match no interface, which NCCL does not accept either
HostAddress host_address(bool is_local);

}  // namespace byzccl::nccl
