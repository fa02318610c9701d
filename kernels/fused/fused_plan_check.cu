// SPDX-License-Identifier: MIT
// The plan check of kernels/plan_check.hpp as one barrier over peer memory.

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/fused/launch_fused.hpp"
#include "kernels/fused/peer_meeting.cuh"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

static_assert(kFusedRanks <= kPlanCheckThreads);

__global__ void __launch_bounds__(kPlanCheckThreads)
    fused_plan_check_kernel(const __grid_constant__ PlanCheck check,
                            const __grid_constant__ Peers peers) {
  if (threadIdx.x == 0) count_check(check);
  const unsigned number = own_number(check);
  // Two sets alternate, because a peer may begin its next check while this rank still compares.
  const auto plans_at = [&](int rank) {
    return peers.control[rank]->plans[check.memory.counters->checks % 2];
  };
  PeerMeeting meeting(peers, shared_memory<MeetingShared>());
  const bool met = meeting.goes_on() && meeting.meet(WaitPoint::kReady, true, [&] {
    const int peer = static_cast<int>(threadIdx.x);
    if (peer < peers.ranks) plans_at(peer)[peers.rank] = number;
  });
  if (threadIdx.x != 0) return;
  unsigned& fault = peers.control[peers.rank]->fault;
  if (!met) return fail_by_fault(check.memory, read_word(&fault));
  const unsigned* const plans = plans_at(peers.rank);
  bool differs = false;
  for (int rank = 0; rank < peers.ranks; ++rank) differs |= plans[rank] != number;
  if (!differs) return enter_stage(check.memory, PlanStage::kRunning);
  // The fused kernels behind this one exit at once.
  SystemFlag(fault).store(Fault{WaitPoint::kReady, peers.rank, true}.word(),
                          ::cuda::memory_order_relaxed);
  fail_by_mismatch(check, [&](int rank) { return plans[rank]; });
}

}  // namespace

void fused_plan_check(const PlanCheck& check, std::span<void* const> control, unsigned* abort,
                      std::chrono::nanoseconds limit, cudaStream_t stream) {
  Peers peers{.rank = check.rank, .ranks = check.ranks, .abort = abort, .limit = limit.count()};
  for (int i = 0; i < check.ranks; ++i) peers.control[i] = static_cast<PeerControl*>(control[i]);
  launch("fused_plan_check", fused_plan_check_kernel,
         {.threads = kPlanCheckThreads, .shared = sizeof(MeetingShared)}, stream, check, peers);
}

}  // namespace byzccl::kernels
