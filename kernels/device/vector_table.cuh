// SPDX-License-Identifier: MIT
// Many vectors of one dtype as the argument of one launch. A kernel's arguments are copied when it
// is launched or captured, so the table needs no device memory.

#pragma once

#include <cuda_runtime.h>

#include <algorithm>
#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <span>

namespace byzccl::kernels {

/// `Pointer` is void* or const void*.
template <class Pointer>
struct VectorTable {
  /// With so many, the table and a few more arguments stay within CUDA's limit of 4 KiB.
  static constexpr int kMaxEntries = 160;

  struct Entry {
    Pointer x;
    std::int64_t d;
    unsigned index;      ///< its place in the caller's list
    unsigned end_block;  ///< The blocks from the previous entry's end to this one work on it.
  };

  /// The calling block is number `block` of the `blocks` that share `vector`.
  struct Share {
    Entry vector;
    unsigned block, blocks;
  };

  __device__ Share share() const {
    int low = 0;
    for (int high = size - 1; low < high;) {
      const int middle = (low + high) / 2;
      if (blockIdx.x < entries[middle].end_block) {
        high = middle;
      } else {
        low = middle + 1;
      }
    }
    const unsigned first = low == 0 ? 0 : entries[low - 1].end_block;
    return {entries[low], blockIdx.x - first, entries[low].end_block - first};
  }

  unsigned blocks() const { return size == 0 ? 0 : entries[size - 1].end_block; }

  Entry entries[kMaxEntries];
  int size;
};
static_assert(sizeof(VectorTable<void*>) <= 4000);

/// Calls enqueue(Type<T>, table) for as few tables as hold all vectors that are not empty. A vector
/// gets one block for every `block_bytes`, and at most `max_blocks`.
template <class View, class Enqueue>
void for_each_table(std::span<const View> vectors, std::int64_t block_bytes,
                    std::int64_t max_blocks, const Enqueue& enqueue) {
  using Table = VectorTable<decltype(View::x)>;
  for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16, DType::kFloat64}) {
    Table table{};
    for (std::size_t i = 0; i < vectors.size(); ++i) {
      if (const View& each = vectors[i]; each.dtype == dtype && each.d > 0) {
        const std::int64_t bytes = each.d * static_cast<std::int64_t>(size_of(dtype));
        const std::int64_t blocks = std::min(max_blocks, (bytes + block_bytes - 1) / block_bytes);
        const unsigned end = table.blocks() + static_cast<unsigned>(blocks);
        table.entries[table.size++] = {each.x, each.d, static_cast<unsigned>(i), end};
      }
      if (table.size == Table::kMaxEntries || (table.size > 0 && i + 1 == vectors.size())) {
        with_dtype(dtype, [&](auto type) { enqueue(type, table); });
        table.size = 0;
      }
    }
  }
}

}  // namespace byzccl::kernels
