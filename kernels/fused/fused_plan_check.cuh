// SPDX-License-Identifier: MIT
// The plan check of kernels/plan_check.hpp as part of a barrier over peer memory.

#pragma once

#include "kernels/fused/peer_meeting.cuh"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {

/// The barrier WaitPoint::kReady, which no block passes if the ranks have launched different plans.
/// Ranks may reach it in different kernels. A check without memory makes it an ordinary barrier.
__device__ inline bool meet_with_check(PeerMeeting& meeting, const Peers& peers,
                                       const PlanCheck& check) {
  // Two sets alternate, because a peer may begin its next check while this rank still compares.
  const auto plans_at = [&](int rank) {
    return peers.control[rank]->plans[check.memory.counters->checks % 2];
  };
  const auto send = [&] {
    if (check.memory.counters == nullptr) return;
    const int peer = static_cast<int>(threadIdx.x);
    if (peer == 0) enter_stage(check.memory, PlanStage::kChecking);
    if (peer < peers.ranks) plans_at(peer)[peers.rank] = own_number(check);
  };
  const auto compare = [&] {
    if (check.memory.counters == nullptr) return;
    unsigned& fault = peers.control[peers.rank]->fault;
    if (read_word(&fault) != 0) return;
    const unsigned* const plans = plans_at(peers.rank);
    count_check(check);
    bool differs = false;
    for (int rank = 0; rank < peers.ranks; ++rank) differs |= plans[rank] != plans[peers.rank];
    if (!differs) return enter_stage(check.memory, PlanStage::kRunning);
    // The other blocks, and the fused kernels behind this one, exit at once.
    SystemFlag(fault).store(Fault{WaitPoint::kReady, peers.rank, true}.word(),
                            ::cuda::memory_order_relaxed);
    fail_by_mismatch(check, [&](int rank) { return plans[rank]; });
  };
  return meeting.meet(WaitPoint::kReady, true, send, compare);
}

}  // namespace byzccl::kernels
