// SPDX-License-Identifier: MIT
// Passes chunks of columns around a ring of ranks. Each rank keeps a copy of what arrives in its
// slots and forwards it to the slots of its right neighbour. Each block has its own independent
// channel.

#pragma once

#include "kernels/device/elements.cuh"
#include "kernels/distances/strips.hpp"
#include "kernels/fused/kept_rows.cuh"
#include "kernels/fused/peer_meeting.cuh"

namespace byzccl::kernels {

/// The counters of a block's channel, kept in shared memory like MeetingShared.
struct RingShared {
  unsigned sent;
  unsigned received;
};

class RingPass {
 public:
  __device__ RingPass(const Peers& peers, PeerMeeting& meeting, RingShared& shared)
      : peers_(peers), meeting_(meeting), shared_(shared) {
    if (threadIdx.x == 0) shared_ = {own().sent, own().received};
  }

  /// Passes `columns` of all rows around the ring. Returns false if the call has failed and the
  /// block must exit.
  template <class T>
  __device__ bool pass(const KeptRows& rows, ColumnRange columns) {
    const std::int64_t width = columns.end - columns.begin;
    int row = peers_.rank;
    for (int step = 0; step < peers_.ranks; ++step, row = peers_.left(row)) {
      const bool receives = step > 0;
      const bool sends = step + 1 < peers_.ranks;
      if (!meeting_.wait_together([&] { return is_ready(receives, sends); })) return false;
      const T* const from = receives ? static_cast<const T*>(slot_of(peers_.control[peers_.rank],
                                                                     block(), shared_.received))
                                     : static_cast<const T*>(rows.own) + columns.begin;
      T* const kept = receives ? rows.at<T>(row) + columns.begin : nullptr;
      T* const to = sends ? static_cast<T*>(slot_of(&right(), block(), shared_.sent)) : nullptr;
      copy(from, width, kept, to);
      __syncthreads();  // all of the chunk has been read and stored
      tell(receives, sends);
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

  __device__ Channel& own() const { return peers_.control[peers_.rank]->channels[blockIdx.x]; }
  __device__ static int block() { return static_cast<int>(blockIdx.x); }
  __device__ PeerControl& left() const { return *peers_.control[peers_.left(peers_.rank)]; }
  __device__ PeerControl& right() const { return *peers_.control[peers_.right(peers_.rank)]; }

  template <class T>
  __device__ static void copy(const T* from, std::int64_t width, T* kept, T* to) {
    constexpr int V = kWidest<T>;
    for (std::int64_t column = threadIdx.x * V; column < width; column += blockDim.x * V) {
      const std::int64_t count = width - column;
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
    if (threadIdx.x != 0) return;
    shared_.received += receives;
    shared_.sent += sends;
    SystemFlag(own().received).store(shared_.received, ::cuda::memory_order_relaxed);
    SystemFlag(own().sent).store(shared_.sent, ::cuda::memory_order_relaxed);
    if (receives) {
      SystemFlag(left().channels[block()].freed)
          .store(shared_.received, ::cuda::memory_order_release);
    }
    if (sends) {
      SystemFlag(right().channels[block()].stored)
          .store(shared_.sent, ::cuda::memory_order_release);
    }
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
