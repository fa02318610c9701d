// SPDX-License-Identifier: MIT
// Gathers the vectors of all ranks into this rank's memory.
//
//   sharded   ready | strip by strip, the rank reads its shard from the peers' memory
//   ring      chunks of several strips pass around the ring
//   one-shot  the rank stores its whole vector at every peer | it copies what it received
//
// "|" marks a barrier across all ranks. A one-shot call has only this one: no peer touches a rank's
// memory for that call once the rank has passed it, so the rank may exit.

#pragma once

#include "kernels/fused/fused_job.cuh"
#include "kernels/fused/fused_plan_check.cuh"
#include "kernels/fused/ring_pass.cuh"

namespace byzccl::kernels {

/// All threads of a block must call the methods. A result of false means that the call has failed
/// and the block must exit.
class Arrival {
 public:
  __device__ Arrival(const FusedJob& job, PeerMeeting& meeting, RingShared& shared)
      : job_(job), meeting_(meeting), ring_(job.peers, meeting, shared) {}

  /// Must be called first.
  template <class T>
  __device__ bool begin() {
    if (job_.shape == FusedShape::kRing) {
      const Strips& strips = job_.columns.strips;
      ring_.begin<T>({strips.at(job_.first_strip()).begin, strips.at(job_.end_strip()).begin});
      return true;
    }
    if (job_.shape == FusedShape::kOneShot) send_to_all<T>();
    return meet_with_check(meeting_, job_.peers, job_.check);
  }

  /// Makes `columns`, the block's next strip, of all vectors available locally. kTogether is as in
  /// copy_rows().
  template <class T, int kTogether = 8>
  __device__ bool bring(ColumnRange columns) {
    if (job_.shape == FusedShape::kRing) return ring_.pass_until<T>(job_.rows, columns.end);
    const Peers& peers = job_.peers;
    const bool one_shot = job_.shape == FusedShape::kOneShot;
    PeerControl* const control = &own();
    const unsigned call = control->one_shots;
    copy_rows<T, kTogether>(job_.rows, peers.rank, peers.ranks, columns, [&](int rank) {
      return static_cast<const T*>(one_shot ? inbox_of(control, call, rank) : job_.vectors.x[rank]);
    });
    __syncthreads();  // the strip is there, and what the block did with the one before is done
    return true;
  }

  /// A barrier after the last strip, across this rank's blocks and, in `sharded`, across all ranks.
  /// The rank's last block calls last() before any block continues.
  template <class Last>
  __device__ bool end(Last&& last) {
    if (job_.shape == FusedShape::kRing && !ring_.end()) return false;
    return meeting_.meet(WaitPoint::kSums, !has_all_columns(job_.shape), [&] {
      last();
      // All blocks have copied what was in the inboxes of this call.
      if (job_.shape == FusedShape::kOneShot && threadIdx.x == 0) ++own().one_shots;
    });
  }

 private:
  __device__ PeerControl& own() const { return *job_.peers.control[job_.peers.rank]; }

  /// Stores this rank's vector in every peer's inbox. The rank's blocks share the columns.
  template <class T>
  __device__ void send_to_all() const {
    constexpr int V = kWidest<T>;
    const Peers& peers = job_.peers;
    const unsigned call = own().one_shots;
    const std::int64_t columns = job_.columns.strips.columns;
    const std::int64_t threads = std::int64_t{gridDim.x} * blockDim.x;
    for (std::int64_t column = (std::int64_t{blockIdx.x} * blockDim.x + threadIdx.x) * V;
         column < columns; column += threads * V) {
      const std::int64_t count = columns - column;
      const Pack<T, V> pack = load<T, V>(static_cast<const T*>(job_.rows.own) + column, count);
      for (int peer = peers.right(peers.rank); peer != peers.rank; peer = peers.right(peer)) {
        store(pack, static_cast<T*>(inbox_of(peers.control[peer], call, peers.rank)) + column,
              count);
      }
    }
  }

  const FusedJob& job_;
  PeerMeeting& meeting_;
  RingPass ring_;
};

}  // namespace byzccl::kernels
