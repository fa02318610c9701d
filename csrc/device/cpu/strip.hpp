// SPDX-License-Identifier: MIT
// A strip is a few consecutive tiles, the unit of work of one thread.

#pragma once

#include <cstdint>

#include "csrc/device/cpu/mix.hpp"

namespace byzccl::cpu {

/// On every instruction set, a run of float32 sums ends at each multiple of this many columns of a
/// tile. A tile may be split there without changing the bits of its sums.
inline constexpr std::int64_t kRunColumns = 4096;

struct Strip {
  const Mix* mixes = nullptr;      ///< [n] how the rows are formed; null: they are the vectors x
  const void* const* x = nullptr;  ///< n vectors, any alignment; null: zeros
  int n = 0;
  std::int64_t first_column = 0;
  std::int64_t columns = 0;
  std::int64_t tile = 0;  ///< columns of a tile; the last one of the strip may have fewer
  /// If above 0, only the pairs i < split <= j are summed. It is a multiple of 4 below n.
  int split = 0;
};

}  // namespace byzccl::cpu
