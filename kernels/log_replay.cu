// SPDX-License-Identifier: MIT
#include "kernels/log_replay.hpp"

#include <cstdint>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/view_table.hpp"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

using Word = std::uint64_t;
using Pieces = ViewTable<std::span<const std::byte>, 128>;

constexpr unsigned kThreads = 128;

/// Writes the part of a record that begins at byte `offset`.
__global__ void __launch_bounds__(kThreads)
    log_replay_kernel(ReplayRing ring, const __grid_constant__ Pieces pieces, std::size_t offset,
                      bool ends_record, const unsigned* aborted, const unsigned* faulted) {
  const unsigned replay = read_word(ring.count);
  auto* to =
      reinterpret_cast<Word*>(ring.records + replay % ring.slots * ring.record_bytes + offset);
  for (std::size_t piece = 0; piece < pieces.count; ++piece) {
    const auto* const from = reinterpret_cast<const Word*>(pieces.at[piece].data());
    const std::size_t words = pieces.at[piece].size() / sizeof(Word);
    for (std::size_t i = threadIdx.x; i < words; i += kThreads) to[i] = from[i];
    to += words;
  }
  __syncthreads();
  if (threadIdx.x != 0 || !ends_record) return;
  if (read_word(aborted) != 0 || read_word(faulted) != 0) return;
  SystemFlag(*ring.count).store(replay + 1, ::cuda::memory_order_release);
}

}  // namespace

void log_replay(const ReplayRing& ring, std::span<const std::span<const std::byte>> pieces,
                const unsigned* aborted, const unsigned* faulted, cudaStream_t stream) {
  for (std::size_t offset = 0; !pieces.empty();) {
    const Pieces some = Pieces::take(pieces);
    launch("log_replay", log_replay_kernel, {.threads = kThreads}, stream, ring, some, offset,
           pieces.empty(), aborted, faulted);
    for (std::size_t i = 0; i < some.count; ++i) offset += some.at[i].size();
  }
}

}  // namespace byzccl::kernels
