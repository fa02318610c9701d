// SPDX-License-Identifier: MIT
// The plan check as a kernel of its own, for calls that do not begin with a fused barrier.

#include "kernels/fused/fused_plan_check.cuh"

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/fused/launch_fused.hpp"

namespace byzccl::kernels {
namespace {

static_assert(kFusedRanks <= kPlanCheckThreads);

__global__ void __launch_bounds__(kPlanCheckThreads)
    fused_plan_check_kernel(const __grid_constant__ PlanCheck check,
                            const __grid_constant__ Peers peers) {
  PeerMeeting meeting(peers, shared_memory<MeetingShared>());
  if (meeting.goes_on() && meet_with_check(meeting, peers, check)) return;
  if (threadIdx.x == 0) fail_by_fault(check.memory, read_word(&peers.control[peers.rank]->fault));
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
