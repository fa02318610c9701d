// SPDX-License-Identifier: MIT
// Passes chunks of columns around a ring of ranks. Each rank keeps a copy of what arrives in its
// slots and forwards it to the slots of its right neighbour. Each block has its own independent
// channel, and its own range of consecutive columns.

#pragma once

#include "kernels/device/elements.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/distances/strips.hpp"
#include "kernels/fused/kept_rows.cuh"
#include "kernels/fused/peer_meeting.cuh"

namespace byzccl::kernels {

/// The state of a block's channel, kept in shared memory like MeetingShared.
struct RingShared {
  unsigned sent;
  unsigned received;
  ColumnRange chunk;  ///< the next columns to pass
  std::int64_t end;   ///< the end of the block's columns
};

class RingPass {
 public:
  __device__ RingPass(const Peers& peers, PeerMeeting& meeting, RingShared& shared)
      : peers_(peers), meeting_(meeting), shared_(shared) {}

  /// Must be called first, with all columns of this block.
  template <class T>
  __device__ void begin(ColumnRange columns) {
    if (threadIdx.x != 0) return;
    // First chunks differ in size, so that some blocks use the link while others sum distances.
    constexpr int kPhases = 4;
    const std::int64_t first = kSlotColumns<T> / kPhases * (block() % kPhases + 1);
    shared_ = {own().sent,
               own().received,
               {columns.begin, Strips::smaller(columns.begin + first, columns.end)},
               columns.end};
  }

  /// Passes chunks around the ring until the block's columns before `column` have arrived from all
  /// ranks. It is also a barrier of the block. Returns false if the call has failed and the block
  /// must exit.
  template <class T>
  __device__ bool pass_until(const KeptRows& rows, std::int64_t column) {
    __syncthreads();
    while (shared_.chunk.begin < column) {
      if (!pass_chunk<T>(rows)) return false;
    }
    return true;
  }

  /// After the last strip: waits until the right neighbour has taken all chunks. From then on no
  /// peer writes to this block's channel any more, so the rank may exit and free its memory.
  __device__ bool end() {
    return meeting_.wait_together([&] {
      SystemFlag freed(own().freed);
      return await(Neighbor::kRight,
                   [&] { return freed.load(::cuda::memory_order_acquire) == shared_.sent; });
    });
  }

 private:
  using Word = ::cuda::atomic_ref<Neighbor, ::cuda::thread_scope_system>;

  template <class T>
  static constexpr std::int64_t kSlotColumns = kSlotBytes / sizeof(T);
  /// Loads of 16 bytes that a thread has in flight, which makes 2 MiB in 64 blocks.
  static constexpr int kLoads = 16;

  __device__ Channel& own() const { return peers_.control[peers_.rank]->channels[blockIdx.x]; }
  __device__ static int block() { return static_cast<int>(blockIdx.x); }
  __device__ PeerControl& left() const { return *peers_.control[peers_.left(peers_.rank)]; }
  __device__ PeerControl& right() const { return *peers_.control[peers_.right(peers_.rank)]; }

  template <class T>
  __device__ bool pass_chunk(const KeptRows& rows) {
    int row = peers_.rank;
    for (int step = 0; step < peers_.ranks; ++step, row = peers_.left(row)) {
      const bool receives = step > 0;
      const bool sends = step + 1 < peers_.ranks;
      if (!meeting_.wait_together([&] { return is_ready(receives, sends); })) return false;
      const ColumnRange chunk = shared_.chunk;
      const T* const from = receives ? static_cast<const T*>(slot_of(peers_.control[peers_.rank],
                                                                     block(), shared_.received))
                                     : static_cast<const T*>(rows.own) + chunk.begin;
      T* const kept = receives ? rows.at<T>(row) + chunk.begin : nullptr;
      T* const to = sends ? static_cast<T*>(slot_of(&right(), block(), shared_.sent)) : nullptr;
      copy(from, static_cast<int>(chunk.end - chunk.begin), kept, to);
      __syncthreads();  // all of the chunk has been read and stored
      if (threadIdx.x == 0 && !sends) {
        shared_.chunk = {chunk.end, Strips::smaller(chunk.end + kSlotColumns<T>, shared_.end)};
      }
      tell(receives, sends);
    }
    return true;
  }

  /// `kept` and `to` are null or aligned. Only a rank's own vector may be unaligned.
  template <class T>
  __device__ static void copy(const T* from, int width, T* kept, T* to) {
    using Bits = Pack<std::uint32_t, 4>;  // A pack of 16-bit elements could take 8 registers.
    constexpr int V = kWidest<T>;
    constexpr int kApart = kStripThreads * V;
    const int own = static_cast<int>(threadIdx.x) * V;
    const int whole = is_aligned<Bits>(from) ? width / V * V : 0;
#pragma unroll 1
    for (int column = own; column < whole; column += kLoads * kApart) {
      const int count = whole - column;
      Bits packs[kLoads] = {};
#pragma unroll
      for (int k = 0; k < kLoads; ++k) {
        if (k * kApart < count)
          packs[k] = load_whole<Bits>(from + column + std::int64_t{k} * kApart);
      }
      const auto store_all = [&](T* first) {
#pragma unroll
        for (int k = 0; k < kLoads; ++k) {
          if (k * kApart < count) store_whole(packs[k], first + std::int64_t{k} * kApart);
        }
      };
      if (to != nullptr) store_all(to + column);
      if (kept != nullptr) store_all(kept + column);
    }
#pragma unroll 1
    for (int column = whole + own; column < width; column += kApart) {
      const int count = width - column;
      const Pack<T, V> pack = load<T, V>(from + column, count);
      if (kept != nullptr) store(pack, kept + column, count);
      if (to != nullptr) store(pack, to + column, count);
    }
  }

  /// Waits in one thread for an incoming chunk and a free outgoing slot, as far as the step needs
  /// them.
  __device__ bool is_ready(bool receives, bool sends) {
    SystemFlag stored(own().stored);
    SystemFlag freed(own().freed);
    const auto has_chunk = [&] {
      return Channel::has_chunk(stored.load(::cuda::memory_order_acquire), shared_.received);
    };
    const auto has_room = [&] {
      return Channel::has_room(shared_.sent, freed.load(::cuda::memory_order_acquire));
    };
    if (receives && !await(Neighbor::kLeft, has_chunk)) return false;
    return !sends || await(Neighbor::kRight, has_room);
  }

  template <class Came>
  __device__ bool await(Neighbor neighbor, Came&& came) {
    Word awaited(own().awaited);
    awaited.store(neighbor, ::cuda::memory_order_relaxed);
    const int first =
        neighbor == Neighbor::kLeft ? peers_.left(peers_.rank) : peers_.right(peers_.rank);
    if (!meeting_.await(WaitPoint::kPass, came, [=, this] { return missing(first); })) return false;
    awaited.store(Neighbor::kNone, ::cuda::memory_order_relaxed);
    return true;
  }

  /// Publishes the new counters to the neighbours, and for peers that search for a missing rank.
  __device__ void tell(bool receives, bool sends) {
    if (threadIdx.x == 0) {
      shared_.received += receives;
      shared_.sent += sends;
      SystemFlag(own().received).store(shared_.received, ::cuda::memory_order_relaxed);
      SystemFlag(own().sent).store(shared_.sent, ::cuda::memory_order_relaxed);
    }
    __syncthreads();
    // Two lanes of a warp run one release store, so that both neighbours share its fence.
    const bool to_right = threadIdx.x == 0;
    if (threadIdx.x < 2 && (to_right ? sends : receives)) {
      Channel& channel = (to_right ? right() : left()).channels[block()];
      SystemFlag(to_right ? channel.stored : channel.freed)
          .store(to_right ? shared_.sent : shared_.received, ::cuda::memory_order_release);
    }
    __syncthreads();  // missing() assumes that a block that waits has told both neighbours
  }

  /// Finds the rank that stalls this block's ring, by following the chain of waits from `rank`.
  __device__ int missing(int rank) const {
    for (int hop = 1; hop < peers_.ranks; ++hop) {
      const Neighbor neighbor = look_at(peers_.control[rank]->channels[block()]).held_up_by();
      if (neighbor == Neighbor::kNone) return rank;
      rank = neighbor == Neighbor::kLeft ? peers_.left(rank) : peers_.right(rank);
    }
    return rank;
  }

  __device__ static Channel look_at(Channel& channel) {
    const auto read = [](unsigned& word) {
      return SystemFlag(word).load(::cuda::memory_order_relaxed);
    };
    return {read(channel.stored), read(channel.freed), read(channel.received), read(channel.sent),
            Word(channel.awaited).load(::cuda::memory_order_relaxed)};
  }

  const Peers& peers_;
  PeerMeeting& meeting_;
  RingShared& shared_;
};

}  // namespace byzccl::kernels
