// SPDX-License-Identifier: MIT
#include "csrc/transport/nccl/host_address.hpp"

#include <sys/stat.h>

#include <byzccl/error.hpp>
#include <fstream>
#include <functional>
#include <string>

#include "csrc/scheduler/scheduler.hpp"

namespace byzccl::nccl {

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

HostAddress host_address(bool is_local) {
  const HostAddress chosen = transport::address_of_nccl();
  if (!is_local) return chosen;
  HostAddress loopback = {};
  loopback.v4.sin_family = AF_INET;
  loopback.v4.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  return loopback;
}

}  // namespace byzccl::nccl
