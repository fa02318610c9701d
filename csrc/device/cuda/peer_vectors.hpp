// SPDX-License-Identifier: MIT
// A communicator's memory for vectors that peers can access in place.

#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <mutex>
#include <vector>

#include "csrc/device/cuda/shared_blocks.hpp"

namespace byzccl::cuda {

/// The blocks form one virtual address range, in the order of their allocation. A "place" is a byte
/// offset in that range, counted from 1, so ranks that allocate alike have the same places.
/// Thread-safe.
class PeerVectors {
 public:
  struct Block {
    std::uint64_t begin = 0;  ///< place of its first byte
    std::shared_ptr<const SharedBlock> block;
  };

  /// Allocates on the current device. `rest` is as in take_block(). @throws CudaError
  std::shared_ptr<void> allocate(std::size_t bytes, std::chrono::milliseconds rest);
  /// The place at which x [bytes] begins, or 0 if x is not entirely within this memory.
  std::uint64_t place_of(const void* x, std::size_t bytes) const;
  /// The block at a place that place_of() gave.
  Block block_at(std::uint64_t place) const;

 private:
  struct Entry {
    std::uint64_t begin;
    const std::byte* memory;
    std::size_t bytes;
    std::weak_ptr<const SharedBlock> block;
  };

  mutable std::mutex mutex_;
  std::uint64_t next_ = 1;
  std::vector<Entry> entries_;  // the blocks that are still in use
};

}  // namespace byzccl::cuda
