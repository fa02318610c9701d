// SPDX-License-Identifier: MIT
#include "kernels/log_replay.hpp"

#include <algorithm>
#include <cstdint>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

using Word = std::uint64_t;

constexpr unsigned kThreads = 128;
constexpr std::size_t kMostPieces = 128;

/// The part of a record that one launch writes.
struct Pieces {
  std::size_t count;
  std::size_t first_word;
  bool ends_record;
  const Word* begin[kMostPieces];
  std::size_t words[kMostPieces];
};

__global__ void __launch_bounds__(kThreads)
    log_replay_kernel(ReplayRing ring, const __grid_constant__ Pieces pieces,
                      const unsigned* aborted, const unsigned* faulted) {
  const unsigned replay = read_word(ring.count);
  Word* to = reinterpret_cast<Word*>(ring.records + replay % ring.slots * ring.record_bytes) +
             pieces.first_word;
  for (std::size_t piece = 0; piece < pieces.count; to += pieces.words[piece++]) {
    for (std::size_t i = threadIdx.x; i < pieces.words[piece]; i += kThreads) {
      to[i] = pieces.begin[piece][i];
    }
  }
  __syncthreads();
  if (threadIdx.x != 0 || !pieces.ends_record) return;
  if (read_word(aborted) != 0 || read_word(faulted) != 0) return;
  SystemFlag(*ring.count).store(replay + 1, ::cuda::memory_order_release);
}

}  // namespace

void log_replay(const ReplayRing& ring, std::span<const std::span<const std::byte>> pieces,
                const unsigned* aborted, const unsigned* faulted, cudaStream_t stream) {
  for (std::size_t words = 0; !pieces.empty();) {
    Pieces some{};
    some.count = std::min(kMostPieces, pieces.size());
    some.first_word = words;
    some.ends_record = some.count == pieces.size();
    for (std::size_t i = 0; i < some.count; ++i) {
      some.begin[i] = reinterpret_cast<const Word*>(pieces[i].data());
      some.words[i] = pieces[i].size() / sizeof(Word);
      words += some.words[i];
    }
    pieces = pieces.subspan(some.count);
    launch("log_replay", log_replay_kernel, {.threads = kThreads}, stream, ring, some, aborted,
           faulted);
  }
}

}  // namespace byzccl::kernels
