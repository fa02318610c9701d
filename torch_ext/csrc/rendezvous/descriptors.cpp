// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/rendezvous/descriptors.hpp"

#include <sys/resource.h>

#include <byzccl/error.hpp>
#include <cerrno>
#include <charconv>
#include <filesystem>
#include <string>
#include <system_error>

namespace byzccl::torch {
namespace {

/// Descriptors per Gloo device: one to listen, one to poll, and two for the pipe that wakes the
/// poll.
constexpr std::size_t kPerDevice = 4;
constexpr std::size_t kPassing = 3;

}  // namespace

std::size_t descriptors_needed(int size, std::size_t devices) {
  return devices * (kPerDevice + static_cast<std::size_t>(size) - 1) + kPassing;
}

std::optional<DescriptorRoom> descriptor_room() {
  rlimit limits{};
  if (getrlimit(RLIMIT_NOFILE, &limits) != 0 || limits.rlim_cur == RLIM_INFINITY) return {};
  const auto limit = static_cast<std::size_t>(limits.rlim_cur);
  std::error_code error;
  std::filesystem::directory_iterator open("/proc/self/fd", error);
  if (error) {
    if (error.value() == EMFILE) return DescriptorRoom{0, limit};
    return std::nullopt;
  }
  std::size_t taken = 0;  // the limit applies to descriptor numbers, so higher ones do not count
  std::size_t seen = 0;
  for (const std::filesystem::directory_iterator end; open != end; open.increment(error)) {
    if (error) return std::nullopt;
    const std::string name = open->path().filename();
    std::size_t number = 0;
    const auto [last, wrong] = std::from_chars(name.data(), name.data() + name.size(), number);
    if (wrong != std::errc() || last != name.data() + name.size()) continue;
    ++seen;
    if (number < limit) ++taken;
  }
  if (seen > 0 && taken > 0) --taken;  // the iterator's own descriptor
  return DescriptorRoom{limit > taken ? limit - taken : 0, limit};
}

std::string lack_of_descriptors(const std::string& what, int size, std::size_t devices) {
  const std::size_t needed = descriptors_needed(size, devices);
  const std::optional<DescriptorRoom> room = descriptor_room();
  if (!room || room->free >= needed) return "";
  return concat("a ", what, " of ", size, " ranks takes ", needed,
                " file descriptors, and this process may open ", room->free,
                " more: its limit (ulimit -n) is ", room->limit);
}

}  // namespace byzccl::torch
