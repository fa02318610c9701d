// SPDX-License-Identifier: MIT
// The barrier ("meeting") across the blocks of all ranks of a fused call.
//
// Every wait spins with back-off and ends for one of four reasons: its condition holds, a peer
// reports a fault, the host aborts, or the timeout expires. The first block to see a failure
// records it and, unless it came from a peer, reports it to the peers. From then on no block of the
// rank passes a barrier.

#pragma once

#include "kernels/device/flag.cuh"
#include "kernels/device/ptx.cuh"
#include "kernels/fused/peer_control.hpp"

namespace byzccl::kernels {

/// The ranks of a call, as one of them sees them.
struct Peers {
  int rank = 0;
  int ranks = 1;
  PeerControl* control[kFusedRanks] = {};
  unsigned* abort = nullptr;  ///< the host sets it to non-zero to abort; may be null
  std::int64_t limit = 0;     ///< timeout of each wait, in nanoseconds

  BYZCCL_HD int left(int of) const { return of == 0 ? ranks - 1 : of - 1; }
  BYZCCL_HD int right(int of) const { return of + 1 == ranks ? 0 : of + 1; }
};

/// The barrier state, which is kept in each block's shared memory to leave the registers for data.
/// Only thread 0 writes it.
struct MeetingShared {
  bool is_last;
  bool goes_on;
  unsigned meetings;  ///< barriers that the block has reached, over all calls
};

/// All threads of a block must call the methods, unless a comment says that one thread does.
class PeerMeeting {
 public:
  __device__ PeerMeeting(const Peers& peers, MeetingShared& shared)
      : peers_(peers), shared_(shared) {
    if (threadIdx.x == 0) shared_.meetings = own().meetings;
  }

  /// A barrier across all blocks of all ranks, or only this rank's blocks if with_peers is false.
  /// Writes before it are visible to all participants after it. The rank's last block calls last()
  /// before it signals the rank's arrival to the peers. Returns false if the call has failed and
  /// the block must exit.
  template <class Last>
  __device__ bool meet(WaitPoint phase, bool with_peers, Last&& last) {
    return meet(phase, with_peers, last, [] {});
  }

  /// Once all have arrived or the call has failed, one thread of the rank calls met(). If that sets
  /// the rank's fault word, none of its blocks passes.
  template <class Last, class Met>
  __device__ bool meet(WaitPoint phase, bool with_peers, Last&& last, Met&& met) {
    if (arrives_last()) {
      last();
      __syncthreads();  // before thread 0 and the others tell the peers
      const int peer = static_cast<int>(threadIdx.x);
      if (with_peers && peer < peers_.ranks) meet_peer(phase, peer);
      __syncthreads();  // all peers have come, or there is a fault
      if (threadIdx.x == 0) {
        met();
        open();
      }
    }
    return wait_together([&] {
      while (SystemFlag(own().passed).load(::cuda::memory_order_acquire) != shared_.meetings) {
        if (has_failed()) return false;
        back_off();
      }
      return true;
    });
  }

  /// Ends a kernel without a wait, so its blocks need not be resident at once. Returns true in one
  /// thread of the last block, which sees the writes of all the rank's blocks.
  __device__ bool leaves_last() {
    if (!arrives_last() || threadIdx.x != 0) return false;
    own().arrived = 0;
    return true;
  }

  /// Whether no call has failed so far. Each kernel checks this first, because peers that have not
  /// yet seen the fault would mistake a later call's signals for those of the failed call.
  __device__ bool goes_on() {
    const bool is_sound = wait_together([this] { return !has_failed(); });
    __syncthreads();  // all have read it before another wait writes it
    return is_sound;
  }

  /// Thread 0 runs wait(), and the whole block then returns its result.
  template <class Wait>
  __device__ bool wait_together(Wait&& wait) {
    if (threadIdx.x == 0) shared_.goes_on = wait();
    __syncthreads();
    return shared_.goes_on;
  }

  /// Spins in one thread until came() is true. On a timeout, missing() returns the rank to blame.
  template <class Came, class Missing>
  __device__ bool await(WaitPoint phase, Came&& came, Missing&& missing) {
    constexpr unsigned kBetweenLooks = 64;  // the abort flag is in host memory, which is slow
    const std::int64_t since = nanoseconds();
    for (unsigned spins = 1; !came(); ++spins) {
      if (has_failed()) return false;
      if (spins % kBetweenLooks == 0) {
        if (is_aborted()) return fail({phase, peers_.rank, true});
        if (nanoseconds() - since > peers_.limit) return fail({phase, missing(), false});
      }
      back_off();
    }
    return true;
  }

 private:
  __device__ PeerControl& own() const { return *peers_.control[peers_.rank]; }

  /// Returns true in the rank's last block to arrive, which then sees the other blocks' writes.
  __device__ bool arrives_last() {
    __syncthreads();
    if (threadIdx.x == 0) {
      ++shared_.meetings;
      const unsigned before = SystemFlag(own().arrived).fetch_add(1, ::cuda::memory_order_acq_rel);
      shared_.is_last = before + 1 == gridDim.x;
    }
    __syncthreads();
    return shared_.is_last;
  }

  __device__ void meet_peer(WaitPoint phase, int peer) {
    SystemFlag(peers_.control[peer]->come[peers_.rank])
        .store(shared_.meetings, ::cuda::memory_order_release);
    SystemFlag come(own().come[peer]);
    await(
        phase, [&] { return has_come(come.load(::cuda::memory_order_acquire), shared_.meetings); },
        [=, this] { return missing(peer); });
  }

  /// Compares modulo 2^32, and allows for a rank that has already reached the next barrier.
  __device__ static bool has_come(unsigned come, unsigned meeting) {
    return come - meeting < 1u << 31;
  }

  /// Returns the rank to blame when `peer` did not arrive. The peer may still be at the previous
  /// barrier, waiting for a rank that stopped partway through signalling its own arrival.
  __device__ int missing(int peer) const {
    const auto come = [&](int rank) {
      return SystemFlag(peers_.control[peer]->come[rank]).load(::cuda::memory_order_relaxed);
    };
    const unsigned at = come(peer);  // each rank also signals itself
    for (int rank = 0; rank < peers_.ranks; ++rank) {
      if (!has_come(come(rank), at)) return rank;
    }
    return peer;
  }

  /// Releases the rank's blocks from the barrier, unless it failed.
  __device__ void open() {
    own().arrived = 0;
    own().meetings = shared_.meetings;
    if (!has_failed())
      SystemFlag(own().passed).store(shared_.meetings, ::cuda::memory_order_release);
  }

  __device__ bool is_aborted() const {
    return peers_.abort != nullptr &&
           SystemFlag(*peers_.abort).load(::cuda::memory_order_relaxed) != 0;
  }

  /// Whether the call has failed. It adopts a fault that a peer has reported.
  __device__ bool has_failed() {
    if (SystemFlag(own().fault).load(::cuda::memory_order_relaxed) != 0) return true;
    const unsigned told = SystemFlag(own().told).load(::cuda::memory_order_relaxed);
    if (told != 0) note(told);
    return told != 0;
  }

  /// Records `fault` unless one is already recorded, and returns whether it did.
  __device__ bool note(unsigned fault) {
    unsigned none = 0;
    return SystemFlag(own().fault)
        .compare_exchange_strong(none, fault, ::cuda::memory_order_relaxed);
  }

  /// Records `fault` and reports it to the peers. Always returns false, for the waiter to return.
  __device__ bool fail(Fault fault) {
    if (!note(fault.word())) return false;
    for (int peer = 0; peer < peers_.ranks; ++peer) {
      if (peer == peers_.rank) continue;
      SystemFlag(peers_.control[peer]->told).store(fault.word(), ::cuda::memory_order_relaxed);
    }
    return false;
  }

  const Peers& peers_;
  MeetingShared& shared_;
};

}  // namespace byzccl::kernels
