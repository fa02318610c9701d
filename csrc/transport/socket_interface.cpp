// SPDX-License-Identifier: MIT
#include "csrc/transport/socket_interface.hpp"

#include <ifaddrs.h>
#include <net/if.h>
#include <netdb.h>
#include <unistd.h>

#include <array>
#include <byzccl/control_address.hpp>
#include <byzccl/error.hpp>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <sstream>

namespace byzccl::transport {
namespace {

std::string_view variable_or_empty(const char* name) {
  const char* const value = std::getenv(name);
  return value != nullptr ? value : "";
}

/// A filter lists prefixes, or whole names after "=". A leading "^" negates it.
bool passes_filter(const std::string& name, std::string_view filter) {
  const bool negates = filter.starts_with('^');
  if (negates) filter.remove_prefix(1);
  const bool is_exact = filter.starts_with('=');
  if (is_exact) filter.remove_prefix(1);
  std::istringstream items{std::string(filter)};
  for (std::string item; std::getline(items, item, ',');) {
    item = item.substr(0, item.find(':'));  // NCCL ignores a port here.
    if (!item.empty() && (is_exact ? name == item : name.starts_with(item))) return !negates;
  }
  return negates;
}

std::string_view interface_filter() {
  const std::string_view filter = variable_or_empty("NCCL_SOCKET_IFNAME");
  return filter.size() > 1 ? filter : "";  // NCCL ignores a single character too.
}

bool is_loopback(const sockaddr& address) {
  if (address.sa_family == AF_INET6) {
    return IN6_IS_ADDR_LOOPBACK(&reinterpret_cast<const sockaddr_in6&>(address).sin6_addr);
  }
  return ntohl(reinterpret_cast<const sockaddr_in&>(address).sin_addr.s_addr) >> 24 ==
         IN_LOOPBACKNET;
}

bool host_name_is_local() {
  std::array<char, NI_MAXHOST> name{};
  gethostname(name.data(), name.size() - 1);
  addrinfo hints{};
  hints.ai_socktype = SOCK_STREAM;
  addrinfo* found = nullptr;
  if (getaddrinfo(name.data(), nullptr, &hints, &found) != 0) return true;
  const bool is_local = is_loopback(*found->ai_addr);
  freeaddrinfo(found);
  return is_local;
}

}  // namespace

std::size_t choose_interface(const std::vector<std::string>& names, std::string_view filter) {
  std::vector<std::string_view> filters{"ib", "^docker,lo,virbr", "docker", "lo", "virbr"};
  if (!filter.empty()) filters = {filter};
  for (const std::string_view next : filters) {
    for (std::size_t i = 0; i < names.size(); ++i) {
      if (passes_filter(names[i], next)) return i;
    }
  }
  throw Error(concat("no network interface matches NCCL_SOCKET_IFNAME=", filter));
}

HostAddress address_of_nccl() {
  ifaddrs* first = nullptr;
  if (getifaddrs(&first) != 0) throw Error("the network interfaces cannot be listed");
  const std::shared_ptr<ifaddrs> owner(first, freeifaddrs);
  const std::string_view family = variable_or_empty("NCCL_SOCKET_FAMILY");
  std::vector<std::string> names;
  std::vector<HostAddress> addresses;
  for (const ifaddrs* entry = first; entry != nullptr; entry = entry->ifa_next) {
    if (entry->ifa_addr == nullptr || (entry->ifa_flags & IFF_RUNNING) == 0) continue;
    const bool is_v4 = entry->ifa_addr->sa_family == AF_INET && family != "AF_INET6";
    const bool is_v6 = entry->ifa_addr->sa_family == AF_INET6 && family != "AF_INET";
    if (!is_v4 && (!is_v6 || is_loopback(*entry->ifa_addr))) continue;  // NCCL skips ::1 too.
    names.emplace_back(entry->ifa_name);
    std::memcpy(&addresses.emplace_back(), entry->ifa_addr,
                is_v4 ? sizeof(sockaddr_in) : sizeof(sockaddr_in6));
  }
  return addresses[choose_interface(names, interface_filter())];
}

}  // namespace byzccl::transport

std::optional<std::string> byzccl::control_address(bool beside_nccl) {
  const std::string_view filter = transport::interface_filter();
  if (filter.empty() && !(beside_nccl && transport::host_name_is_local())) return std::nullopt;
  transport::HostAddress address{};
  try {
    address = transport::address_of_nccl();
  } catch (const Error&) {  // NCCL reports this if it is used.
    return std::nullopt;
  }
  if (filter.starts_with('^') && transport::is_loopback(address.any)) return std::nullopt;
  std::array<char, NI_MAXHOST> text{};
  const int error = getnameinfo(&address.any, sizeof address, text.data(), NI_MAXHOST, nullptr, 0,
                                NI_NUMERICHOST);
  if (error != 0) throw Error(concat("NCCL's address cannot be used: ", gai_strerror(error)));
  return text.data();
}
