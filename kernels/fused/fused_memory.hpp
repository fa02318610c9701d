// SPDX-License-Identifier: MIT
// The reductions that can be fused, and how a fused all-reduce lays out its memory: pure functions
// of the plan, the columns and the type, so that all ranks answer alike and the host tests them.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/grid.hpp>
#include <byzccl/rules/select.hpp>
#include <cstddef>
#include <cstdint>

#include "kernels/distances/strips.hpp"
#include "kernels/fused/peer_control.hpp"

namespace byzccl::kernels {

/// How ranks share the work of combining. Both give the bits of an aggregate.
enum class FusedShape : std::uint8_t {
  kSharded,  ///< every rank pulls its shard of all vectors, and stores its part in all outputs
  kRing,     ///< the vectors go round, and every rank decides and combines for itself
  kOneShot,  ///< the same, but every rank sends its vector to all others at once: a small one
};

/// Whether a rank has all columns of all vectors; else its shard.
BYZCCL_HD constexpr bool has_all_columns(FusedShape shape) { return shape != FusedShape::kSharded; }

/// Whether a rule fuses; where it does not, the steps go one by one. Rules without D, and those
/// whose D is that of the vectors as they come, up to as many lines of it as registers hold.
inline bool fuses(const Plan& plan, DType dtype) {
  if (plan.ranks > kFusedRanks || plan.needs_norms || plan.needs_centre || plan.needs_own) {
    return false;
  }
  const int most = dtype == DType::kFloat64 ? kRegisterRows<double> : kRegisterRows<float>;
  return !plan.needs_distances || (plan.bucket == 0 && plan.lines <= most);
}

/// Whether each block decides within the kernel. Other selectors are kernels of their own, between
/// two parts of this one: ptxas would take longer for them than for all else, once for every type
/// and number of rows, and leave the sums of squares no registers.
BYZCCL_HD inline bool decides_in_kernel(const Plan& plan) {
  const bool krum = plan.kind == kind_of<rules::Krum> || plan.kind == kind_of<rules::MultiKrum>;
  return !plan.has_pre_aggregations() && (krum || plan.kind == kind_of<rules::Mean>);
}

/// The rows that a rank works on between their arrival and its output.
struct FusedColumns {
  rules::Grid grid;        ///< of the whole call
  std::int64_t first = 0;  ///< column
  Strips strips;           ///< of its columns, counted from the first

  FusedColumns(const Plan& plan, std::int64_t d, FusedShape shape, int rank)
      : grid(rules::grid(d, plan.ranks)) {
    const bool all = has_all_columns(shape);
    first = all ? 0 : grid.first_column(rank);
    strips = kernels::strips(all ? d : grid.columns(rank), grid.tile, plan.lines);
  }
};

/// Offsets in the memory of one call, in bytes; all are multiples of 64. The kept rows come first.
struct FusedMemory {
  std::int64_t stride = 0;   ///< elements from a kept row to the next
  std::size_t partials = 0;  ///< [strips, pairs of the kernel's rows]
  std::size_t tiles = 0;     ///< [tiles, pairs]
  std::size_t blocks = 0;    ///< what each block decides for itself: D first
  std::size_t block_bytes = 0;
  // Within a block's.
  std::size_t decision = 0;
  std::size_t scratch = 0;
  std::size_t mix = 0;
  std::size_t bytes = 0;  ///< of all
};

/// Rows of the kernel that takes `lines` rows of D: the fewest that share the way in which threads
/// share columns, since that fixes the bits.
inline int kernel_rows(int lines, DType dtype) {
  if (lines <= 8) return 8;
  return dtype == DType::kFloat32 && lines <= 14 ? 14 : 16;
}

/// @param mix_bytes  of the lists of all rows of W
inline FusedMemory fused_memory(const Plan& plan, const FusedColumns& columns, DType dtype,
                                FusedShape shape, int blocks, std::size_t mix_bytes) {
  FusedMemory memory;
  const auto take = [](std::size_t& end, std::size_t bytes) {
    const std::size_t begin = end;
    end += (bytes + 63) / 64 * 64;
    return begin;
  };
  const auto doubles = [](std::int64_t count) {
    return static_cast<std::size_t>(count) * sizeof(double);
  };
  const bool sums = plan.needs_distances;
  memory.stride = (columns.strips.columns + 63) / 64 * 64;
  if (sums || has_all_columns(shape)) {
    take(memory.bytes, static_cast<std::size_t>(memory.stride * plan.ranks) * size_of(dtype));
  }
  const std::int64_t pairs = rules::pair_count(kernel_rows(plan.lines, dtype));
  memory.partials = take(memory.bytes, sums ? doubles(columns.strips.count() * pairs) : 0);
  memory.tiles = take(memory.bytes,
                      sums ? doubles(columns.strips.tiles() * rules::pair_count(plan.lines)) : 0);
  std::size_t& block = memory.block_bytes;
  take(block, doubles(std::int64_t{plan.lines} * plan.n));  // D
  memory.decision = take(block, rules::decision_bytes(plan));
  memory.scratch = take(block, rules::select_scratch_bytes(plan));
  memory.mix = take(block, mix_bytes);
  const int deciding = decides_in_kernel(plan) ? blocks : 1;
  memory.blocks = take(memory.bytes, block * static_cast<std::size_t>(deciding));
  return memory;
}

/// The pair of the kernel's N rows that is pair `pair` of the `lines` rows of D. The first `ranks`
/// are the same; the line behind them, if there is one, is the kernel's last row.
BYZCCL_HD inline int pair_in_kernel(int pair, int lines, int ranks, int N) {
  int i = 0;
  while (pair >= lines - 1 - i) pair -= lines - 1 - i++;
  const int j = i + 1 + pair;
  return rules::pair_index(i, j < ranks ? j : N - 1, N);
}

}  // namespace byzccl::kernels
