// SPDX-License-Identifier: MIT
// One rank's mappings of the vector memory of all ranks (peer_vectors.hpp).

#pragma once

#include <cstddef>
#include <cstdint>
#include <memory>
#include <span>
#include <vector>

#include "csrc/device/cuda/peer_memory.hpp"
#include "csrc/device/cuda/peer_vectors.hpp"

namespace byzccl::cuda {

/// A block stays mapped once it has been opened.
class OpenVectors {
 public:
  OpenVectors(int rank, const PeerVectors& own) : rank_(rank), own_(own) {}

  /// Maps the vectors [bytes] at `places` [ranks], and returns whether that succeeded, which is the
  /// same on all ranks. This is a collective call. It calls `gather` only for new blocks.
  /// @throws any exception of `gather`
  bool open(std::span<const std::uint64_t> places, std::size_t bytes, const Gather& gather) {
    if (refused_ || places.empty()) return false;
    if (!find(places, bytes).empty()) return true;
    const PeerVectors::Block own = own_.block_at(places[static_cast<std::size_t>(rank_)]);
    const std::vector<Extent> extents =
        gather_all(Extent{own.begin, own.block ? own.block->bytes : 0}, gather);
    const PeerMemory opened = open_blocks(rank_, own.block, "its memory is gone", gather);
    refused_ = !opened.reason.empty();
    if (refused_) return false;
    blocks_.resize(places.size());
    for (std::size_t rank = 0; rank < places.size(); ++rank) {
      blocks_[rank].push_back({extents[rank], opened.of[rank]});
    }
    return !find(places, bytes).empty();
  }

  /// The vectors by rank; empty: they are not open, or `places` is empty.
  std::vector<void*> find(std::span<const std::uint64_t> places, std::size_t bytes) const {
    std::vector<void*> vectors;
    for (std::size_t rank = 0; rank < places.size() && rank < blocks_.size(); ++rank) {
      for (const auto& [extent, mapped] : blocks_[rank]) {
        const std::uint64_t offset = places[rank] - extent.begin;
        if (places[rank] < extent.begin || offset > extent.bytes || bytes > extent.bytes - offset) {
          continue;
        }
        vectors.push_back(static_cast<std::byte*>(mapped.get()) + offset);
        break;
      }
    }
    if (vectors.size() != places.size()) vectors.clear();
    return vectors;
  }

  /// All mapped blocks.
  std::vector<std::shared_ptr<void>> memory() const {
    std::vector<std::shared_ptr<void>> all;
    for (const std::vector<Block>& of_rank : blocks_) {
      for (const Block& block : of_rank) all.push_back(block.memory);
    }
    return all;
  }

 private:
  struct Extent {
    std::uint64_t begin = 0;  ///< place of its first byte
    std::uint64_t bytes = 0;
  };
  struct Block {
    Extent extent;
    std::shared_ptr<void> memory;
  };

  const int rank_;
  const PeerVectors& own_;
  std::vector<std::vector<Block>> blocks_;  // by rank
  bool refused_ = false;                    // an earlier attempt to open blocks failed
};

}  // namespace byzccl::cuda
