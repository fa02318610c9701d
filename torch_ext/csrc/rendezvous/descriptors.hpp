// SPDX-License-Identifier: MIT
// File descriptors: how many a communicator takes, and how many this process may still open.

#pragma once

#include <cstddef>
#include <optional>
#include <string>

namespace byzccl::torch {

/// The descriptors that one of `size` ranks opens to meet the others over `devices` network
/// interfaces: a connection to each of them, and those with which Gloo listens and polls; besides,
/// some that come and go (a file of a store, a look-up of a name, a connection to a store that is
/// busy).
std::size_t descriptors_needed(int size, std::size_t devices);

struct DescriptorRoom {
  std::size_t free;
  std::size_t limit;  ///< RLIMIT_NOFILE
};

/// Nothing where the system does not say.
std::optional<DescriptorRoom> descriptor_room();

/// Why one of `size` ranks cannot open a `what` over `devices` network interfaces; "" if it can.
std::string lack_of_descriptors(const std::string& what, int size, std::size_t devices);

}  // namespace byzccl::torch
