// SPDX-License-Identifier: MIT
// Hashes the chunks of messages as csrc/integrity/digest.hpp defines. The arithmetic is on
// integers, so the digests match the host's however the warps divide the chunks.

#include <algorithm>
#include <bit>
#include <utility>

#include "kernels/device/block.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/view_table.hpp"
#include "kernels/device/warp_sums.cuh"
#include "kernels/integrity/launch_integrity.hpp"

namespace byzccl::kernels {
namespace {

using rules::ChunkHashes;
using rules::field_add;
using rules::field_multiply;
using rules::field_power;
using rules::kChunkBytes;
using rules::kChunkSums;
using rules::kHashes;
using rules::MessageView;

// -------------------------------------------------------------------------------------------------
// kernels

constexpr int kThreads = 256;
constexpr int kWarps = kThreads / kWarp;
/// The maximum blocks per launch, which its messages share.
constexpr std::int64_t kBlocks = 512;
/// A block needs most registers of an SM, so an H100 runs about kResidentBlocks at once. A warp's
/// keys and powers cost more than a group of chunks, so a launch has more blocks than that only if
/// each warp still gets kLeastGroups groups.
constexpr std::int64_t kResidentBlocks = 128;
constexpr std::int64_t kLeastGroups = 4;

/// Each message of a launch gets as many blocks as the longest one needs.
using Messages = ViewTable<MessageView, 64>;

/// A lane reads two words at a time.
using Piece = Pack<std::uint32_t, 4>;
/// The pieces of each chunk that one lane reads, interleaved with those of the other lanes.
constexpr int kPieces = static_cast<int>(kChunkBytes / (kWarp * sizeof(Piece)));
/// Chunks that a warp processes at a time, so that each lane ends up with one of their sums.
constexpr int kGroup = kWarp / kChunkSums;
/// Chunks whose pieces a lane has in flight.
constexpr int kAhead = 4;

struct LaneKeys {
  std::uint64_t key[kPieces][2][kChunkSums];
};

__device__ LaneKeys keys_of_lane(std::uint64_t seed, int lane) {
  LaneKeys keys;
#pragma unroll
  for (int piece = 0; piece < kPieces; ++piece) {
#pragma unroll
    for (int w = 0; w < 2; ++w) {
#pragma unroll
      for (int sum = 0; sum < kChunkSums; ++sum) {
        keys.key[piece][w][sum] = rules::digest_key(seed, sum, (piece * kWarp + lane) * 2 + w);
      }
    }
  }
  return keys;
}

/// A lane's part of the sums of chunks first .. first + kGroup - 1.
///
/// @tparam kWhole  all chunks are complete and aligned. Otherwise chunks before the message's start
///                 are skipped, and the last one is padded with zeros
template <bool kWhole>
__device__ void sum_chunks(const MessageView& message, std::int64_t first, int lane,
                           const LaneKeys& keys, std::uint64_t (&sums)[kWarp]) {
  const auto* const data = static_cast<const std::byte*>(message.data);
#pragma unroll
  for (int next = 0; next < kGroup; next += kAhead) {
    Piece pieces[kAhead][kPieces];
    const auto offset = [&](int k, int piece) {
      return (first + next + k) * kChunkBytes + (piece * kWarp + lane) * int{sizeof(Piece)};
    };
#pragma unroll
    for (int k = 0; k < kAhead; ++k) {
#pragma unroll
      for (int piece = 0; piece < kPieces; ++piece) {
        const std::int64_t at = offset(k, piece);
        if constexpr (kWhole) {
          pieces[k][piece] = load_whole<Piece>(data + at);
        } else {
          const std::int64_t elements = at < 0 ? 0 : (message.bytes - at) / 2;
          pieces[k][piece] = std::bit_cast<Piece>(
              load<std::uint16_t, 8>(reinterpret_cast<const std::uint16_t*>(data + at), elements));
        }
      }
    }
#pragma unroll
    for (int k = 0; k < kAhead; ++k) {
      std::uint64_t* const own = sums + (next + k) * kChunkSums;
#pragma unroll
      for (int sum = 0; sum < kChunkSums; ++sum) own[sum] = 0;
#pragma unroll
      for (int piece = 0; piece < kPieces; ++piece) {
        const std::int64_t at = offset(k, piece);
        if (!kWhole && (at < 0 || at - at % rules::kChunkStep >= message.bytes)) continue;
#pragma unroll
        for (int w = 0; w < 2; ++w) {
          const std::uint32_t(&halves)[4] = pieces[k][piece].value;
          const std::uint64_t word = std::uint64_t{halves[2 * w + 1]} << 32 | halves[2 * w];
#pragma unroll
          for (int sum = 0; sum < kChunkSums; ++sum) {
            own[sum] += rules::keyed_product(word, keys.key[piece][w][sum]);
          }
        }
      }
    }
  }
}

struct Hashes {
  std::uint64_t of[kHashes];
};
struct Add {
  __device__ Hashes operator()(const Hashes& a, const Hashes& b) const {
    return {field_add(a.of[0], b.of[0]), field_add(a.of[1], b.of[1])};
  }
};

/// The polynomial of a hash over m chunks is the sum of c_j p^(4 (m - 1 - j)), where c_j has the
/// sums of chunk j, in halves. The chunks are counted so that the last group is full.
__global__ void __launch_bounds__(kThreads)
    message_digest_kernel(const __grid_constant__ Messages table, unsigned blocks,
                          ChunkHashes* hashes) {
  const MessageView message = table.at[blockIdx.x / blocks];
  const int lane = static_cast<int>(threadIdx.x) % kWarp;
  const std::int64_t chunks = rules::chunk_count(message.bytes);
  const std::int64_t groups = (chunks + kGroup - 1) / kGroup;
  if (std::int64_t{blockIdx.x % blocks} * kWarps >= groups) return;  // The message is a short one.
  const std::int64_t before = groups * kGroup - chunks;
  const std::int64_t apart = std::int64_t{blocks} * kWarps;
  const bool aligned = is_aligned<Piece>(message.data);
  const LaneKeys keys = keys_of_lane(message.seed, lane);

  const int sum = lane % kChunkSums;  // the lane's sum, in chunk lane / kChunkSums
  const int hash = sum / (kChunkSums / kHashes);
  const std::uint64_t point = rules::digest_point(message.seed, hash);
  const std::uint64_t low = field_power(point, sum % 2 == 0 ? 2 : 0);
  const std::uint64_t high = field_multiply(low, point);
  const std::uint64_t far =
      field_power(point, static_cast<std::uint64_t>(kChunkSums * kGroup * apart));
  std::int64_t group = std::int64_t{blockIdx.x % blocks} * kWarps + threadIdx.x / kWarp;
  std::int64_t last = -1;
  std::uint64_t value = 0;
  for (; group < groups; group += apart) {
    std::uint64_t sums[kWarp];
    const std::int64_t first = group * kGroup - before;
    if (aligned && first >= 0 && (first + kGroup) * kChunkBytes <= message.bytes) {
      sum_chunks<true>(message, first, lane, keys, sums);
    } else {
      sum_chunks<false>(message, first, lane, keys, sums);
    }
    const std::uint64_t own = sum_over_warp<kWarp / 2>(sums);
    value = field_add(field_multiply(value, far),
                      field_add(field_multiply(own >> 32, high),
                                field_multiply(static_cast<std::uint32_t>(own), low)));
    last = group;
  }
  if (last >= 0) {
    const std::int64_t behind = (groups - last) * kGroup - 1 - lane / kChunkSums;
    value =
        field_multiply(value, field_power(point, static_cast<std::uint64_t>(kChunkSums * behind)));
  }
  const Hashes own{{hash == 0 ? value : 0, hash == 1 ? value : 0}};
  const Hashes all = reduce_block<kThreads>(own, Add());
  if (threadIdx.x != 0) return;
  ChunkHashes& total = hashes[blockIdx.x / blocks];
  for (int h = 0; h < kHashes; ++h) {
    add_to(total.low[h], static_cast<std::uint32_t>(all.of[h]));
    add_to(total.high[h], all.of[h] >> 32);
  }
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

void message_digests(std::span<const MessageView> messages, ChunkHashes* hashes,
                     cudaStream_t stream) {
  while (!messages.empty()) {
    const Messages table = Messages::take(messages);
    const auto count = static_cast<std::int64_t>(table.count);
    ChunkHashes* const first = std::exchange(hashes, hashes + count);
    std::int64_t longest = 0;
    for (std::int64_t i = 0; i < count; ++i) longest = std::max(longest, table.at[i].bytes);
    if (longest == 0) continue;
    constexpr std::int64_t kBytes = kWarps * kGroup * kChunkBytes;
    const std::int64_t most = (longest + kBytes - 1) / kBytes;
    const std::int64_t blocks =
        std::min(most, std::clamp(most / kLeastGroups, kResidentBlocks / count, kBlocks / count));
    launch("message_digest", message_digest_kernel,
           {.blocks = blocks * count,
            .threads = kThreads,
            .shared = sizeof(ReduceShared<Hashes, kThreads>)},
           stream, table, static_cast<unsigned>(blocks), first);
  }
}

}  // namespace byzccl::kernels
