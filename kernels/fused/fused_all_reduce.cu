// SPDX-License-Identifier: MIT
// Validates a fused call, derives the arguments of its kernels, and launches them in sequence.
//
// For d elements of s bytes and P pairs of ranks, each rank has these costs:
//
//              bytes moved                 extra memory             barriers between ranks
//   sharded    2 (n-1)/n d s + 8 P (n-1)   d s, only for distances  3, or 2 without distances
//   ring       (n-1) d s                   n d s                    credits between neighbours
//   one-shot   (n-1) d s                   n d s                    1
//
// Sums are followed by a barrier, rather than sent with inline flags as in NCCL, so that only one
// thread for each peer needs a timeout. In a ring every rank computes all of D. Gathering rows of D
// would be cheaper, but would let a malicious rank choose the selection.
//
// Launches that wait are cooperative, use the remote memory synchronization domain, and have at
// most as many blocks as the smallest device has multiprocessors. The kernels locate data by
// integer divisions, because each alternative spills registers and the links should still dominate.
//
// At a latency of 1 microsecond, 450 GB/s of NVLink need 0.45 MB in flight, and a ring has 2 MiB.
// test_machine_code.py checks its loads and its one fence for each chunk.

#include <algorithm>
#include <byzccl/error.hpp>

#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/device/warp_sums.cuh"
#include "kernels/fused/fused_launch.cuh"
#include "kernels/fused/fused_plan_check.cuh"
#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

static_assert(kFusedRanks <= kPlanCheckThreads);

/// The plan check as a kernel of its own, for calls that do not begin with a fused barrier.
__global__ void __launch_bounds__(kPlanCheckThreads)
    fused_plan_check_kernel(const __grid_constant__ PlanCheck check,
                            const __grid_constant__ Peers peers) {
  PeerMeeting meeting(peers, shared_memory<MeetingShared>());
  if (meeting.goes_on() && meet_with_check(meeting, peers, check)) return;
  if (threadIdx.x == 0) fail_by_fault(check.memory, read_word(&peers.control[peers.rank]->fault));
}

/// Checks what fused_memory() relies on.
const FusedCall& checked(const FusedCall& call) {
  BYZCCL_CHECK(fuses(call.plan, call.dtype), "this rule does not fuse, n = ", call.plan.ranks);
  BYZCCL_CHECK(call.most_blocks >= 1 && call.most_blocks <= kFusedBlocks,
               "a fused all-reduce needs 1 <= most_blocks <= ", kFusedBlocks, ", got ",
               call.most_blocks);
  BYZCCL_CHECK(call.shape != FusedShape::kOneShot ||
                   call.d <= static_cast<std::int64_t>(kOneShotBytes / size_of(call.dtype)),
               "a one-shot all-reduce takes at most ", kOneShotBytes, " bytes, got ", call.d,
               " elements of ", to_text(call.dtype));
  return call;
}

void check(cudaError_t error, const char* call) {
  if (error != cudaSuccess) throw CudaError(concat(call, ": ", cudaGetErrorString(error)));
}

double* sums_of(const FusedCall& call) {
  return static_cast<PeerControl*>(call.control[call.rank])->sums;
}

/// Makes the decision in separate kernels, and stores it in block 0's memory.
void decide_between(const FusedLaunch& launch, cudaStream_t stream) {
  const FusedCall& call = launch.call;
  const Plan& plan = call.plan;
  double* D = nullptr;
  if (plan.needs_distances) {
    D = reinterpret_cast<double*>(launch.decided());
    spread(sums_of(call), plan.ranks, plan.lines, plan.n, D, stream);
  }
  select(plan, {D, call.dtype}, fused_decision(call), launch.decided() + launch.at.scratch, stream);
  if (call.budget == nullptr) return;
  rules::BudgetCall budget = *call.budget;
  budget.norms = plan.has_norm_line() ? D + static_cast<std::size_t>(plan.n) * plan.n : nullptr;
  apply_budget(plan, budget, D, fused_decision(call), stream);
}

/// Launches the second half, which applies the decision in block 0's memory.
void combine(const FusedLaunch& launch, cudaStream_t stream) {
  const Plan& plan = launch.call.plan;
  list_selected(plan, fused_decision(launch.call), launch.previous() != nullptr,
                launch.decided() + launch.at.mix, stream);
  if (plan.combiner == Combiner::kColumns) return launch_fused_mixes(launch, stream);
  launch_fused_sum(launch, FusedPart::kCombine, stream);
}

}  // namespace

FusedLaunch::FusedLaunch(const FusedCall& asked)
    : call(checked(asked)),
      columns(call.plan, call.d, call.shape, call.rank),
      // At least one block, because a rank without columns must still decide.
      blocks(
          static_cast<int>(std::clamp<std::int64_t>(columns.strips.count(), 1, call.most_blocks))),
      at(fused_memory(call.plan, columns, call.dtype, call.shape, blocks,
                      mix_bytes(call.plan.rows))) {}

std::int64_t FusedLaunch::first_byte() const {
  return columns.first * static_cast<std::int64_t>(size_of(call.dtype));
}

FusedLaunch::Pointers FusedLaunch::arriving() const {
  if (has_all_columns(call.shape)) return kept();
  Pointers rows{};
  for (std::size_t i = 0; i < call.x.size(); ++i) {
    rows[i] = static_cast<const std::byte*>(call.x[i]) + first_byte();
  }
  return rows;
}

FusedLaunch::Pointers FusedLaunch::kept() const {
  const std::int64_t bytes = at.stride * static_cast<std::int64_t>(size_of(call.dtype));
  Pointers rows{};
  for (int i = 0; i < call.plan.ranks; ++i) rows[i] = memory() + i * bytes;
  rows[call.rank] = static_cast<const std::byte*>(call.x[call.rank]) + first_byte();
  return rows;
}

FusedLaunch::Pointers FusedLaunch::combined() const {
  return call.plan.needs_distances ? kept() : arriving();
}

const void* FusedLaunch::previous() const {
  if (!call.plan.needs_previous || call.previous == nullptr) return nullptr;
  return static_cast<const std::byte*>(call.previous) + first_byte();
}

FusedJob FusedLaunch::job() const {
  FusedJob job{.peers = {.rank = call.rank,
                         .ranks = call.plan.ranks,
                         .abort = call.abort,
                         .limit = call.limit.count()},
               .plan = call.plan,
               .dtype = call.dtype,
               .columns = columns,
               .outcome = call.outcome,
               .shape = call.shape,
               .rows = {call.x[call.rank], call.memory, at.stride},
               .outputs = has_all_columns(call.shape) ? 1 : call.plan.ranks,
               .check = call.check};
  job.all_strips = static_cast<int>(columns.strips.count());
  // A ring has the tiles of all shards, which are enough to give each block whole ones.
  const int unit = call.shape == FusedShape::kRing ? columns.strips.per_tile : 1;
  job.block_strips = (job.all_strips / unit + blocks - 1) / blocks * unit;
  const Pointers vectors = arriving();
  for (int i = 0; i < call.plan.ranks; ++i) {
    job.vectors.x[i] = vectors[i];
    job.peers.control[i] = static_cast<PeerControl*>(call.control[i]);
    job.out[i] = static_cast<std::byte*>(call.out[i]) + first_byte();
    const std::int64_t begin = i * call.part - call.first - columns.first;
    job.needed[i] = call.part == 0 ? ColumnRange{0, call.d} : ColumnRange{begin, begin + call.part};
  }
  if (job.outputs == 1) {
    job.out[0] = call.out[call.rank];
    job.needed[0] = job.needed[call.rank];
  }
  return job;
}

bool FusedLaunch::is_long_ring() const {
  return call.shape == FusedShape::kRing &&
         static_cast<std::size_t>(call.d) * size_of(call.dtype) > blocks * kSlotBytes;
}

LaunchShape FusedLaunch::shape(FusedPart part, std::size_t shared_bytes) const {
  // A block must have enough columns to pay for reading the decision.
  constexpr std::int64_t kLeastColumns = 4096;
  constexpr std::int64_t kMostBlocks = 2048;
  const bool fills = part == FusedPart::kCombine && is_long_ring();
  return {.blocks = fills ? std::min(call.d / kLeastColumns, kMostBlocks) : blocks,
          .threads = kStripThreads,
          .shared = shared_bytes,
          .together = !fills};
}

std::size_t control_bytes() { return sizeof(PeerControl) + kMailBytes; }

std::size_t fused_bytes(const FusedCall& call) { return FusedLaunch(call).at.bytes; }

void fused_all_reduce(const FusedCall& call, cudaStream_t stream) {
  const FusedLaunch launch(call);
  if (call.plan.rows == 0) {
    if (!launch.is_long_ring()) return launch_fused_columns(launch, FusedPart::kAll, stream);
    launch_fused_columns(launch, FusedPart::kMeasure, stream);
    return launch_fused_columns(launch, FusedPart::kCombine, stream);
  }
  if (decides_in_kernel(call.plan) && !launch.is_long_ring()) {
    return launch_fused_sum(launch, FusedPart::kAll, stream);
  }
  launch_fused_sum(launch, FusedPart::kMeasure, stream);
  decide_between(launch, stream);
  combine(launch, stream);
}

void fused_measure(const FusedCall& call, double* total, cudaStream_t stream) {
  launch_fused_sum(FusedLaunch(call), FusedPart::kMeasure, stream);
  add_shards(sums_of(call), call.plan.ranks, rules::pair_count(call.plan.lines), total, stream);
}

void fused_combine(const FusedCall& call, const rules::Decision& decision, cudaStream_t stream) {
  rules::Outcome* const own = fused_decision(call).outcome;
  check(cudaMemcpyAsync(own, decision.outcome, rules::decision_bytes(call.plan),
                        cudaMemcpyDeviceToDevice, stream),
        "cudaMemcpyAsync");
  if (call.plan.combiner == Combiner::kColumns) {  // clear the count of earlier calls
    check(cudaMemsetAsync(&own->nan_columns, 0, sizeof own->nan_columns, stream),
          "cudaMemsetAsync");
  }
  combine(FusedLaunch(call), stream);
}

void fused_plan_check(const PlanCheck& check, std::span<void* const> control, unsigned* abort,
                      std::chrono::nanoseconds limit, cudaStream_t stream) {
  Peers peers{.rank = check.rank, .ranks = check.ranks, .abort = abort, .limit = limit.count()};
  for (int i = 0; i < check.ranks; ++i) peers.control[i] = static_cast<PeerControl*>(control[i]);
  launch("fused_plan_check", fused_plan_check_kernel,
         {.threads = kPlanCheckThreads, .shared = sizeof(MeetingShared)}, stream, check, peers);
}

const unsigned* fault_word(const void* control) {
  return &static_cast<const PeerControl*>(control)->fault;
}

rules::Decision fused_decision(const FusedCall& call) {
  const FusedLaunch launch(call);
  return rules::decision_at(call.plan, launch.decided() + launch.at.decision);
}

const double* fused_distances(const FusedCall& call) {
  if (!call.plan.needs_distances) return nullptr;
  return reinterpret_cast<const double*>(FusedLaunch(call).decided());
}

}  // namespace byzccl::kernels
