// SPDX-License-Identifier: MIT
// The control blocks through which the ranks of a fused all-reduce synchronise and report missing
// ranks. Host and device share the layout, and host tests check everything outside the kernels.

#pragma once

#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::kernels {

inline constexpr int kFusedRanks = 16;   ///< maximum ranks in a fused call
inline constexpr int kFusedBlocks = 64;  ///< maximum blocks per rank
inline constexpr int kFusedPairs = rules::pair_count(kFusedRanks);

/// The number of receive slots per ring channel. One slot would deadlock with three or more ranks,
/// because a chunk can move on only after the next rank has forwarded its own.
inline constexpr unsigned kRingSlots = 2;
/// The largest chunk. Each chunk costs a block one system-wide fence.
inline constexpr std::size_t kSlotBytes = std::size_t{64} << 10;
/// The maximum size in bytes of a vector in a one-shot call.
inline constexpr std::size_t kOneShotBytes = std::size_t{256} << 10;

// -------------------------------------------------------------------------------------------------
// faults

/// Where a rank waits for others.
enum class WaitPoint : std::uint8_t {
  kReady = 1,  ///< sharded and one-shot: for the vectors of all ranks
  kPass,       ///< ring: for a chunk from the left neighbour, or a free slot on the right
  kSums,       ///< sharded: for the partial sums of all ranks
  kDone,       ///< sharded: for the last shard of the output
};

/// Why a call ended early.
struct Fault {
  WaitPoint phase = WaitPoint::kReady;  ///< where the first rank to notice was waiting
  int rank = 0;                         ///< the rank that did not arrive, or was aborted
  bool aborted = false;

  BYZCCL_HD constexpr unsigned word() const {
    return static_cast<unsigned>(phase) << 16 | static_cast<unsigned>(aborted) << 8 |
           static_cast<unsigned>(rank);
  }
  /// Decodes a non-zero result of word().
  BYZCCL_HD static constexpr Fault of(unsigned word) {
    return {static_cast<WaitPoint>(word >> 16), static_cast<int>(word & 0xffu),
            (word >> 8 & 1) != 0};
  }
};

// -------------------------------------------------------------------------------------------------
// memory

enum class Neighbor : unsigned { kNone, kLeft, kRight };

/// One block's end of a ring. All counters persist across calls and wrap modulo 2^32.
struct alignas(64) Channel {
  unsigned stored = 0;  ///< written by the left neighbour: chunks that it has put into the slots
  unsigned freed = 0;   ///< written by the right one: chunks that it has taken out of its slots
  // Written by the owner, and read by peers that search for a missing rank.
  unsigned received = 0;
  unsigned sent = 0;
  Neighbor awaited = Neighbor::kNone;

  BYZCCL_HD static constexpr bool has_chunk(unsigned stored, unsigned received) {
    return stored != received;
  }
  BYZCCL_HD static constexpr bool has_room(unsigned sent, unsigned freed) {
    return sent - freed < kRingSlots;
  }

  /// The neighbour that is stalling this block, or kNone if the block is not waiting or can
  /// proceed.
  BYZCCL_HD constexpr Neighbor held_up_by() const {
    const bool left = awaited == Neighbor::kLeft && !has_chunk(stored, received);
    const bool right = awaited == Neighbor::kRight && !has_room(sent, freed);
    return left || right ? awaited : Neighbor::kNone;
  }
};

/// A rank's peer-accessible control block. It must be zero before the first call, and be zeroed
/// again on all ranks after a fault. The ring slots follow it in memory, and the inboxes of
/// one-shot calls share their space.
struct PeerControl {
  // Written by peers.
  unsigned come[kFusedRanks];              ///< barriers that each rank has reached, modulo 2^32
  unsigned told;                           ///< a fault that a peer reported; 0: none
  double sums[kFusedRanks * kFusedPairs];  ///< [ranks, pairs] of each shard
  std::int64_t nan_columns[2][kFusedRanks];
  unsigned plans[2][kFusedRanks];  ///< the plan that each rank has launched
  Channel channels[kFusedBlocks];
  // Written by the owner alone.
  unsigned fault;      ///< the fault of the failed call; 0: none
  unsigned meetings;   ///< barriers over all calls
  unsigned arrived;    ///< blocks that have reached the current barrier
  unsigned passed;     ///< barriers that the blocks may leave
  unsigned one_shots;  ///< finished one-shot calls, modulo 2^32
  unsigned tallies;    ///< calls whose counts of NaN columns it has read, modulo 2^32
};

/// The slot for chunk `index` of a block's channel, in the memory that follows `control`.
BYZCCL_HD inline void* slot_of(PeerControl* control, int block, unsigned index) {
  return reinterpret_cast<std::byte*>(control + 1) +
         (static_cast<std::size_t>(block) * kRingSlots + index % kRingSlots) * kSlotBytes;
}

/// The inbox of `control`'s owner for the vector of rank `from` in one-shot call `call`.
/// Consecutive calls alternate between two sets of inboxes. A rank that refills a set knows that
/// the call in between has begun on all ranks, so no rank still reads that set.
BYZCCL_HD inline void* inbox_of(PeerControl* control, unsigned call, int from) {
  return reinterpret_cast<std::byte*>(control + 1) +
         (static_cast<std::size_t>(call % 2) * kFusedRanks + static_cast<std::size_t>(from)) *
             kOneShotBytes;
}

/// [ranks] The array in which ranks store their counts of NaN columns; `tally` earlier calls have
/// done so. Two sets alternate, because the second half of each bucket has only one barrier, so a
/// rank may write its next count while another still reads the last ones.
BYZCCL_HD inline std::int64_t* nan_counts_of(PeerControl* control, unsigned tally) {
  return control->nan_columns[tally % 2];
}

/// The size of the slots and inboxes that follow a control block.
inline constexpr std::size_t kMailBytes = std::size_t{kFusedBlocks} * kRingSlots * kSlotBytes;
static_assert(2 * kFusedRanks * kOneShotBytes <= kMailBytes);

}  // namespace byzccl::kernels
