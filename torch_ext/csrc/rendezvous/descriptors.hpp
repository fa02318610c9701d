// SPDX-License-Identifier: MIT
// File descriptors: how many a communicator needs, and how many this process may still open.

#pragma once

#include <cstddef>
#include <optional>
#include <string>

namespace byzccl::torch {

/// Returns the number of descriptors that one of `size` ranks opens to connect over `devices`
/// network interfaces: one per peer, those with which Gloo listens and polls, and a few temporary
/// ones (a store's file, a name lookup, a second connection to a busy store).
std::size_t descriptors_needed(int size, std::size_t devices);

struct DescriptorRoom {
  std::size_t free;
  std::size_t limit;  ///< RLIMIT_NOFILE
};

/// Returns nullopt if there is no limit or the system does not report it.
std::optional<DescriptorRoom> descriptor_room();

/// Returns why one of `size` ranks lacks the descriptors to open a `what` over `devices` network
/// interfaces, or "" if it has enough.
std::string lack_of_descriptors(const std::string& what, int size, std::size_t devices);

}  // namespace byzccl::torch
