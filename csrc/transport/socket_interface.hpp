// SPDX-License-Identifier: MIT
// NCCL's choice of a network interface, which the sockets that byzccl opens beside NCCL follow.

#pragma once

#include <netinet/in.h>
#include <sys/socket.h>

#include <cstddef>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl::transport {

union HostAddress {
  sockaddr_in6 v6;  // It comes first, so that {} clears all bytes.
  sockaddr_in v4;
  sockaddr any;
};

/// Returns the index of the interface that NCCL prefers among `names`.
/// @param filter  the value of NCCL_SOCKET_IFNAME, or ""
/// @throws Error if none matches
std::size_t choose_interface(const std::vector<std::string>& names, std::string_view filter);

/// Returns an address with port 0, following NCCL_SOCKET_IFNAME and NCCL_SOCKET_FAMILY.
/// @throws Error if those variables match no interface, which NCCL does not accept either
HostAddress address_of_nccl();

}  // namespace byzccl::transport
