// SPDX-License-Identifier: MIT
// Tracks which bytes of a memory region have been written, with one bit per byte.

#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <vector>

namespace ptx_on_cpu {

/// All methods are thread-safe. A range is given by its first byte and its size.
class Written {
 public:
  explicit Written(std::size_t bytes) : words_((bytes + kWord - 1) / kWord) {}

  bool has(std::size_t first, std::size_t bytes) const;
  void add(std::size_t first, std::size_t bytes);
  /// Copies the written state of the range at `from` in `other` to the range at `first`.
  void copy(std::size_t first, const Written& other, std::size_t from, std::size_t bytes);

 private:
  using Bits = std::uint64_t;
  static constexpr std::size_t kWord = 64;

  std::vector<std::atomic<Bits>> words_;
};

}  // namespace ptx_on_cpu
