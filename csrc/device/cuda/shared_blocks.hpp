// SPDX-License-Identifier: MIT
// Device memory of this process that other ranks can access.

#pragma once

#include <array>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>

namespace byzccl::cuda {

struct SharedBlock {
  /// A random name, so that looking up a name from a peer succeeds only in the owning process.
  using Name = std::array<std::uint64_t, 2>;

  void* memory = nullptr;
  std::size_t bytes = 0;
  int device = 0;
  Name name{};
};

/// Returns a block of at least `bytes` on the current device. Blocks are never freed, for two
/// reasons. cudaFree() waits for all kernels, and those of another group may be waiting for the
/// freeing thread. Also, other processes do not report when they close their mappings. Instead, a
/// later call can reuse a block once `rest` has passed since its last owner released it.
/// @throws CudaError
std::shared_ptr<const SharedBlock> take_block(std::size_t bytes, std::chrono::milliseconds rest);

/// Returns null if this process has no such block.
std::shared_ptr<const SharedBlock> find_block(const SharedBlock::Name& name);

}  // namespace byzccl::cuda
