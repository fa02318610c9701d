// SPDX-License-Identifier: MIT
// How many channels each NCCL communicator of a transport may have. Nearly all of NCCL's device
// memory belongs to channels (docs/reference/tuning.md).

#pragma once

#include <cstdint>

#include "csrc/path/path.hpp"

namespace byzccl::nccl {

/// NCCL has at most so many channels, so this limit leaves the choice to NCCL.
inline constexpr std::uint8_t kAllChannels = 64;

/// NCCL does not compare the limits of a communicator's ranks, but they must be equal.
struct ChannelLimits {
  std::uint8_t of_all = kAllChannels;
  std::uint8_t across_vectors = kAllChannels;  ///< among the ranks that hold the same part
  std::uint8_t within_vector = kAllChannels;   ///< among the ranks of one vector or voter
  std::uint8_t if_fused = kAllChannels;  ///< replaces `of_all` if the fused kernels pass their test

  /// Takes the lower of each pair of limits. `other` may come from an untrusted peer.
  void lower_to(const ChannelLimits& other);
};

/// Whether a communicator on this path sends point-to-point messages between the two ranks.
bool exchanges_payload(int rank, int peer, const Path& path);

/// Whether NCCL all-reduces whole vectors, for which it allocates the buffers of NVLS.
bool has_large_sums(const Path& path, const CommunicatorOptions& options);

/// @throws InvalidArgument if `max_channels` or BYZCCL_MAX_CHANNELS is invalid
ChannelLimits channel_limits(const Path& path, const CommunicatorOptions& options);

/// The limit of a communicator that carries no vectors, and from which others are split.
std::uint8_t channels_of_small_parent();

}  // namespace byzccl::nccl
