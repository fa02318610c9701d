// SPDX-License-Identifier: MIT
// Validates a fused call and derives the arguments of its kernels.
#include "kernels/fused/fused_launch.cuh"

#include <algorithm>
#include <byzccl/error.hpp>

#include "kernels/launch.hpp"

namespace byzccl::kernels {
namespace {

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

}  // namespace byzccl::kernels
