// SPDX-License-Identifier: MIT
// The reductions that can be fused, and how a fused all-reduce lays out its memory: pure functions
// of the plan, the columns and the type, so that all ranks agree and host tests can check them.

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

/// How ranks share the work of combining. All shapes are bitwise identical to cuda::aggregate().
enum class FusedShape : std::uint8_t {
  kSharded,  ///< every rank pulls its shard of all vectors, and stores its part in all outputs
  kRing,     ///< the vectors pass around a ring, and every rank decides and combines locally
  kOneShot,  ///< for small vectors: like kRing, but each rank sends to all others at once
};

/// Whether a rank has all columns of all vectors, rather than only its shard.
BYZCCL_HD constexpr bool has_all_columns(FusedShape shape) { return shape != FusedShape::kSharded; }

/// Whether a plan can be fused; otherwise its stages run separately. It must either need no D, or
/// measure D between the unmodified vectors, with no more lines than fit in registers.
inline bool fuses(const Plan& plan, DType dtype) {
  if (plan.ranks > kFusedRanks || plan.needs_norms || plan.needs_centre || plan.needs_own) {
    return false;
  }
  const int most = dtype == DType::kFloat64 ? kRegisterRows<double> : kRegisterRows<float>;
  return !plan.needs_distances || (plan.bucket == 0 && plan.lines <= most);
}

/// Whether each block decides inside the fused kernel. Other selectors run as separate kernels
/// between its two halves. Inlined for every type and row count, they would dominate ptxas's
/// compile time and leave no registers for the sums of squares.
BYZCCL_HD inline bool decides_in_kernel(const Plan& plan) {
  const bool krum = plan.kind == kind_of<rules::Krum> || plan.kind == kind_of<rules::MultiKrum>;
  return !plan.has_pre_aggregations() && (krum || plan.kind == kind_of<rules::Mean>);
}

/// The columns that one rank processes.
struct FusedColumns {
  rules::Grid grid;        ///< the grid of the whole call
  std::int64_t first = 0;  ///< the rank's first column
  Strips strips;           ///< the rank's strips, relative to `first`

  FusedColumns(const Plan& plan, std::int64_t d, FusedShape shape, int rank)
      : grid(rules::grid(d, plan.ranks)) {
    const bool all = has_all_columns(shape);
    first = all ? 0 : grid.first_column(rank);
    strips = kernels::strips(all ? d : grid.columns(rank), grid.tile, plan.lines);
  }
};

/// Offsets in the memory of one call, in bytes; all are multiples of 64. The kept rows come first.
struct FusedMemory {
  std::int64_t stride = 0;   ///< row stride of the kept rows, in elements
  std::size_t partials = 0;  ///< [strips, pairs of the kernel's rows]
  std::size_t tiles = 0;     ///< [tiles, pairs]
  std::size_t blocks = 0;    ///< each block's decision memory, which starts with D
  std::size_t block_bytes = 0;
  // Offsets within one block's decision memory.
  std::size_t decision = 0;
  std::size_t scratch = 0;
  std::size_t mix = 0;
  std::size_t bytes = 0;  ///< total size
};

/// The row count of the kernel instantiation for `lines` lines of D. It must assign columns to
/// threads as the unfused kernel for `lines` does, because that determines the rounding.
inline int kernel_rows(int lines, DType dtype) {
  if (lines <= 8) return 8;
  return dtype == DType::kFloat32 && lines <= 14 ? 14 : 16;
}

/// @param mix_bytes  the size of the vector lists of all rows of W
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

/// Maps pair `pair` of the `lines` lines of D to its index among the pairs of the kernel's N rows.
/// The first `ranks` rows are the same; an extra line, if any, is the kernel's last row.
BYZCCL_HD inline int pair_in_kernel(int pair, int lines, int ranks, int N) {
  int i = 0;
  while (pair >= lines - 1 - i) pair -= lines - 1 - i++;
  const int j = i + 1 + pair;
  return rules::pair_index(i, j < ranks ? j : N - 1, N);
}

}  // namespace byzccl::kernels
