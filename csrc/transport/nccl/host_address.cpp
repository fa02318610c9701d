// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/host_address.hpp"

#include <ifaddrs.h>
#include <net/if.h>
#include <sys/stat.h>

#include <byzccl/error.hpp>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <functional>
#include <memory>
#include <sstream>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::nccl {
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

}  // namespace

std::uint64_t loopback_id() {
  std::string boot;
  struct stat network = {};
  if (std::ifstream("/proc/sys/kernel/random/boot_id") >> boot &&
      stat("/proc/thread-self/ns/net", &network) == 0) {
    return std::hash<std::string>()(concat(boot, " ", network.st_ino));
  }
  static const std::uint64_t of_process = Scheduler::current().draw_secret();
  return of_process;
}

std::size_t choose_interface(const std::vector<std::string>& names, std::string_view filter) {
  std::vector<std::string_view> filters{"ib", "^docker,lo,virbr", "docker", "lo", "virbr"};
  if (filter.size() > 1) filters = {filter};  // NCCL ignores a single character too.
  for (const std::string_view next : filters) {
    for (std::size_t i = 0; i < names.size(); ++i) {
      if (passes_filter(names[i], next)) return i;
    }
  }
  throw Error(concat("no network interface matches NCCL_SOCKET_IFNAME=", filter));
}

HostAddress host_address(bool is_local) {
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
    if (!is_v4 && !is_v6) continue;
    names.emplace_back(entry->ifa_name);
    std::memcpy(&addresses.emplace_back(), entry->ifa_addr,
                is_v4 ? sizeof(sockaddr_in) : sizeof(sockaddr_in6));
  }
  const std::size_t chosen = choose_interface(names, variable_or_empty("NCCL_SOCKET_IFNAME"));
  if (!is_local) return addresses[chosen];
  HostAddress loopback = {};
  loopback.v4.sin_family = AF_INET;
  loopback.v4.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  return loopback;
}

}  // namespace byzccl::nccl
