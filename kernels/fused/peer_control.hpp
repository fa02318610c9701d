// SPDX-License-Identifier: MIT
// The notes that ranks of a fused all-reduce write into each other's memory, and how they say who
// was missing. Host and device lay them out alike, and the host tests all that is no kernel's.

#pragma once

#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::kernels {

inline constexpr int kFusedRanks = 16;   ///< most ranks of a fused call
inline constexpr int kFusedBlocks = 64;  ///< most blocks of a rank
inline constexpr int kFusedPairs = rules::pair_count(kFusedRanks);

/// Chunks that wait in front of a rank of a ring. One would be a deadlock from three ranks on: each
/// chunk leaves only when the next rank has passed its own on.
inline constexpr unsigned kRingSlots = 2;
/// A chunk is a strip of the distance pass.
inline constexpr std::size_t kSlotBytes = 8192 * sizeof(double);
/// Most bytes of a vector that goes to all ranks at once.
inline constexpr std::size_t kOneShotBytes = std::size_t{256} << 10;

// -------------------------------------------------------------------------------------------------
// faults

/// Where a rank waits for others.
enum class WaitPoint : std::uint8_t {
  kReady = 1,  ///< sharded and one-shot: for the vectors of all
  kPass,       ///< ring: for a chunk of the left neighbour, or for room at the right one
  kSums,       ///< sharded: for the partial sums of all
  kDone,       ///< sharded: for the last shard of the output
};

/// Why a call ended early.
struct Fault {
  WaitPoint phase = WaitPoint::kReady;  ///< of the rank that noticed it first
  int rank = 0;                         ///< that did not come, or was told to abort
  bool aborted = false;

  BYZCCL_HD constexpr unsigned word() const {
    return static_cast<unsigned>(phase) << 16 | static_cast<unsigned>(aborted) << 8 |
           static_cast<unsigned>(rank);
  }
  /// Of a word that is not 0.
  BYZCCL_HD static constexpr Fault of(unsigned word) {
    return {static_cast<WaitPoint>(word >> 16), static_cast<int>(word & 0xffu),
            (word >> 8 & 1) != 0};
  }
};

// -------------------------------------------------------------------------------------------------
// memory

enum class Neighbor : unsigned { kNone, kLeft, kRight };

/// One block's end of a ring. All counts run on from call to call, modulo 2^32.
struct alignas(64) Channel {
  unsigned stored = 0;  ///< written by the left neighbour: chunks that it has put into the slots
  unsigned freed = 0;   ///< written by the right one: chunks that it has taken out of its slots
  // Written by the owner; who looks for a missing rank reads them.
  unsigned received = 0;
  unsigned sent = 0;
  Neighbor awaited = Neighbor::kNone;

  BYZCCL_HD static constexpr bool has_chunk(unsigned stored, unsigned received) {
    return stored != received;
  }
  BYZCCL_HD static constexpr bool has_room(unsigned sent, unsigned freed) {
    return sent - freed < kRingSlots;
  }

  /// The neighbour that holds the block up; none: it has what it waits for, or waits for nothing.
  BYZCCL_HD constexpr Neighbor held_up_by() const {
    const bool left = awaited == Neighbor::kLeft && !has_chunk(stored, received);
    const bool right = awaited == Neighbor::kRight && !has_room(sent, freed);
    return left || right ? awaited : Neighbor::kNone;
  }
};

/// Memory of a rank that its peers reach: zeros before the first call, and after a fault again, on
/// all ranks, before the next one. The slots of a ring lie behind it, and in the same place the
/// inboxes of one-shot calls.
struct PeerControl {
  // Written by peers.
  unsigned come[kFusedRanks];              ///< meetings that each rank has come to, modulo 2^32
  unsigned told;                           ///< a peer's fault; 0: none has one
  double sums[kFusedRanks * kFusedPairs];  ///< [ranks, pairs] of each shard
  std::int64_t nan_columns[2][kFusedRanks];
  Channel channels[kFusedBlocks];
  // Written by the owner alone.
  unsigned fault;      ///< of the call that failed; 0: none has
  unsigned meetings;   ///< in all calls
  unsigned arrived;    ///< blocks at the meeting that is under way
  unsigned passed;     ///< meetings that the blocks may leave
  unsigned one_shots;  ///< calls that ended, modulo 2^32
  unsigned tallies;    ///< calls whose counts of NaN columns it has read, modulo 2^32
};

/// The slot in which chunk `index` of a block's channel lies, of the memory behind `control`.
BYZCCL_HD inline void* slot_of(PeerControl* control, int block, unsigned index) {
  return reinterpret_cast<std::byte*>(control + 1) +
         (static_cast<std::size_t>(block) * kRingSlots + index % kRingSlots) * kSlotBytes;
}

/// Where rank `from` leaves its vector for the owner of `control`, in one-shot call `call`. Calls
/// in a row take turns at two sets of inboxes: who fills one again knows that the next call has
/// begun everywhere, so nobody reads there any more.
BYZCCL_HD inline void* inbox_of(PeerControl* control, unsigned call, int from) {
  return reinterpret_cast<std::byte*>(control + 1) +
         (static_cast<std::size_t>(call % 2) * kFusedRanks + static_cast<std::size_t>(from)) *
             kOneShotBytes;
}

/// [ranks] Where ranks leave their counts of NaN columns; `tally` earlier calls have done so.
/// Two sets take turns: the second halves of several adds meet only once each, so a rank may write
/// its next count while another still reads the last ones.
BYZCCL_HD inline std::int64_t* nan_counts_of(PeerControl* control, unsigned tally) {
  return control->nan_columns[tally % 2];
}

/// Of what lies behind a control block.
inline constexpr std::size_t kMailBytes = std::size_t{kFusedBlocks} * kRingSlots * kSlotBytes;
static_assert(2 * kFusedRanks * kOneShotBytes <= kMailBytes);

}  // namespace byzccl::kernels
