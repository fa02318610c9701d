// SPDX-License-Identifier: MIT
// The digest with which ranks compare a result in host memory.

#pragma once

#include <cstddef>
#include <cstdint>
#include <span>
#include <vector>

namespace byzccl::collective {

/// It is a sum over blocks, so it does not depend on the parts in which a rank reads them. A part
/// can thus be read as it arrives, while it is in the cache and later ones are in flight.
class ResultDigest {
 public:
  static constexpr std::size_t kBlockBytes = std::size_t{64} << 10;

  explicit ResultDigest(std::span<const std::byte> result)
      : result_(result), is_read_((result.size() + kBlockBytes - 1) / kBlockBytes) {}

  /// Reads the blocks that lie within `part`, whose bytes must be final. It may lie elsewhere.
  void read(std::span<const std::byte> part);
  /// Reads the other blocks, and returns the digest.
  std::uint64_t complete() const;

 private:
  std::span<const std::byte> block(std::size_t index) const;
  std::uint64_t digest_of(std::size_t index) const;

  std::span<const std::byte> result_;
  std::vector<bool> is_read_;
  std::uint64_t sum_ = 0;
};

}  // namespace byzccl::collective
