// SPDX-License-Identifier: MIT
#include "kernels/join_shards.hpp"

#include <cstdint>

#include "kernels/device/elements.cuh"
#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

constexpr int kThreads = 128;
/// Every dtype is copied as 16-bit words.
using Word = Float16;
constexpr int kWords = kWidest<Word>;
constexpr std::int64_t kWordsOfBlock = std::int64_t{8} * kThreads * kWords;

/// Block b copies piece b / n of shard b % n. The grid counts words, not elements.
__global__ void __launch_bounds__(kThreads)
    join_shards_kernel(const Word* table, std::int64_t stride, rules::Grid grid, Word* out) {
  const int shard = static_cast<int>(blockIdx.x) % grid.n;
  const std::int64_t first = static_cast<int>(blockIdx.x) / grid.n * kWordsOfBlock;
  const Word* const from = table + shard * stride + first;
  const std::int64_t to = grid.first_column(shard) + first;
  const std::int64_t left = grid.columns(shard) - first;
  for (std::int64_t at = std::int64_t{threadIdx.x} * kWords; at < kWordsOfBlock && at < left;
       at += std::int64_t{kThreads} * kWords) {
    store(load<Word, kWords>(from + at, left - at), out + to + at, left - at);
  }
}

}  // namespace

void join_shards(const void* table, std::size_t row_bytes, const rules::Grid& grid, DType dtype,
                 void* out, cudaStream_t stream) {
  const auto words = static_cast<std::int64_t>(size_of(dtype) / sizeof(Word));
  const auto stride = static_cast<std::int64_t>(row_bytes / sizeof(Word));
  launch("join_shards", join_shards_kernel,
         {.blocks = (stride + kWordsOfBlock - 1) / kWordsOfBlock * grid.n, .threads = kThreads},
         stream, static_cast<const Word*>(table), stride,
         rules::Grid{grid.n, grid.d * words, grid.tile * words, grid.tiles},
         static_cast<Word*>(out));
}

}  // namespace byzccl::kernels
