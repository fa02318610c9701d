// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/store/store_host.hpp"

#include <arpa/inet.h>
#include <netinet/in.h>
#include <sys/socket.h>

#include <byzccl/error.hpp>
#include <charconv>
#include <filesystem>
#include <string>
#include <system_error>
#include <torch/csrc/distributed/c10d/FileStore.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/TCPStore.hpp>

#include "torch_ext/csrc/common/backoff.hpp"

namespace byzccl::torch {
namespace {

/// The longest time that the store's host waits for readers. A verdict among many takes longer.
std::chrono::milliseconds longest_stay(std::int64_t readers) {
  return std::chrono::milliseconds(readers <= 64 ? 5000 : 15'000 + 4 * readers);
}

/// Returns the store underneath any PrefixStore wrappers.
c10d::Store& bare_store(c10d::Store& store) {
  auto* const prefixed = dynamic_cast<c10d::PrefixStore*>(&store);
  return prefixed != nullptr ? *prefixed->getUnderlyingNonPrefixStore() : store;
}

/// Returns the port on which a socket listens, or 0 if it is not a listening socket.
int listening_port(int descriptor) {
  int listens = 0;
  socklen_t size = sizeof(listens);
  if (getsockopt(descriptor, SOL_SOCKET, SO_ACCEPTCONN, &listens, &size) != 0 || listens == 0) {
    return 0;
  }
  sockaddr_storage address{};
  size = sizeof(address);
  if (getsockname(descriptor, reinterpret_cast<sockaddr*>(&address), &size) != 0) return 0;
  if (address.ss_family == AF_INET) {
    return ntohs(reinterpret_cast<const sockaddr_in&>(address).sin_port);
  }
  if (address.ss_family == AF_INET6) {
    return ntohs(reinterpret_cast<const sockaddr_in6&>(address).sin6_port);
  }
  return 0;
}

}  // namespace

std::string name_of(c10d::Store& store) {
  c10d::Store& bare = bare_store(store);
  if (const auto* const tcp = dynamic_cast<const c10d::TCPStore*>(&bare)) {
    return concat("the store at ", tcp->getHost(), ":", tcp->getPort());
  }
  if (const auto* const file = dynamic_cast<const c10d::FileStore*>(&bare)) {
    return concat("the store at ", file->getPath());
  }
  return "the store";
}

bool is_tcp_store(c10d::Store& store) {
  return dynamic_cast<const c10d::TCPStore*>(&bare_store(store)) != nullptr;
}

// A TCPStore does not say whether it is the server, so look for a socket that listens on its port.
bool hosts(c10d::Store& store) {
  const auto* const tcp = dynamic_cast<const c10d::TCPStore*>(&bare_store(store));
  if (tcp == nullptr) return false;
  std::error_code error;
  std::filesystem::directory_iterator open("/proc/self/fd", error);
  for (const std::filesystem::directory_iterator end; !error && open != end;
       open.increment(error)) {
    const std::string name = open->path().filename();
    int descriptor = -1;
    std::from_chars(name.data(), name.data() + name.size(), descriptor);
    if (descriptor >= 0 && listening_port(descriptor) == tcp->getPort()) return true;
  }
  return false;
}

void stay_for_readers(c10d::Store& store, TimedStore& timed, const std::vector<std::string>& keys,
                      const std::string& own) {
  if (!hosts(store)) return;
  const Deadline end = deadline_after(longest_stay(std::ssize(keys)));
  Backoff pause;
  while (Clock::now() < end && !timed.has(keys) && timed.has({own})) pause.sleep();
}

}  // namespace byzccl::torch
