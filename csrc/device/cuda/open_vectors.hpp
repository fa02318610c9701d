// SPDX-License-Identifier: MIT
// One rank's mappings of the vector memory of all ranks (peer_vectors.hpp).

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/cuda/peer_vectors.hpp"
#include "csrc/device/fused.hpp"

namespace byzccl::cuda {

/// A block stays mapped once it has been opened.
class OpenVectors {
 public:
  OpenVectors(int rank, const PeerVectors& own) : rank_(rank), own_(own) {}

  /// Maps the vectors [bytes] at `places` [ranks], and returns whether that succeeded, which is the
  /// same on all ranks. This is a collective call. It calls `gather` only for new blocks.
  /// @throws any exception of `gather`
  bool open(std::span<const std::uint64_t> places, std::size_t bytes, const Gather& gather);
  /// The vectors by rank; empty: they are not open, or `places` is empty.
  std::vector<void*> find(std::span<const std::uint64_t> places, std::size_t bytes) const;
  /// All mapped blocks.
  std::vector<std::shared_ptr<void>> memory() const;

 private:
  struct Block {
    std::uint64_t begin = 0;  ///< place of its first byte
    std::uint64_t bytes = 0;
    std::shared_ptr<void> memory;
  };

  const int rank_;
  const PeerVectors& own_;
  std::vector<std::vector<Block>> blocks_;  // by rank
  bool refused_ = false;                    // an earlier attempt to open blocks failed
};

}  // namespace byzccl::cuda
