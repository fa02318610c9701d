// SPDX-License-Identifier: MIT
// The interface through which share_memory() uses memory that a transport maps for all ranks.

#pragma once

#include <array>
#include <cstddef>
#include <memory>
#include <vector>

namespace byzccl::cuda {

/// All ranks must make the same calls in the same order, each with its own device current. Between
/// two calls, they exchange whether the first one succeeded.
class PeerWindows {
 public:
  using Id = std::array<std::byte, 128>;

  virtual ~PeerWindows() = default;

  /// Allocates at least `bytes` for open(). @throws CudaError, NcclError
  virtual std::shared_ptr<void> allocate(std::size_t bytes) = 0;
  /// Call it before each open(), to which all ranks pass the id of rank 0. @throws NcclError
  virtual Id make_id() = 0;
  /// Maps the memory that each rank has allocated with the same `bytes`, and returns the local
  /// addresses by rank. A rank's mappings stay valid while it holds them, even if others release
  /// theirs.
  /// @throws NcclError, or PeerError if a rank is missing
  virtual std::vector<std::shared_ptr<void>> open(std::shared_ptr<void> memory, std::size_t bytes,
                                                  const Id& id) = 0;
};

}  // namespace byzccl::cuda
