// SPDX-License-Identifier: MIT
// The selector of mda for up to 64 rows. It decides as rules::Mda does, bit for bit, and
// rules/mda.hpp explains the method. That code searches in one thread and through global memory,
// whereas here D stays in registers and a whole warp searches.

#include "kernels/select_mda.hpp"

#include <algorithm>
#include <bit>
#include <byzccl/rules/reach.hpp>
#include <cstdint>

#include "kernels/device/block_team.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/warp_rows.cuh"

namespace byzccl::kernels {
namespace {

// -------------------------------------------------------------------------------------------------
// kernel

static_assert(kMdaRows == kWarpRows);

/// Warp w has the lines w, w + kWarps, ... of D.
constexpr int kWarps = 16;
constexpr int kLines = kMdaRows / kWarps;
constexpr int kThreads = kWarps * kWarp;

/// The bits of a distance, which order as the distances do.
using Key = std::uint64_t;
constexpr Key kNoKey = ~Key{0};

__device__ Key key_of(double distance) { return distance > 0 ? std::bit_cast<Key>(distance) : 0; }

struct Interval {
  Key low;
  Key high;
};

struct MdaShared {
  double reach[kMdaRows];
  RowSet unbroken;
  Interval diameter;          ///< contains the least diameter
  RowSet adjacent[kMdaRows];  ///< the graph of the unbroken pairs that are farther apart than t
  Interval around[kWarps];    ///< each warp's largest distance <= t, and its smallest one > t
};

/// Like rules::find_broken(), from the reaches in shared memory. It also begins the decision and
/// the bisection. One warp calls it. If M is infinite, no row is unbroken.
__device__ void mark_broken(const Plan& plan, const rules::Decision& decision) {
  auto& shared = shared_memory<MdaShared>();
  const auto reaches = warp_rows(plan.n, [&](int i) { return shared.reach[i]; });
  const double M = reach_of(reaches, plan.n, plan.f);
  const RowSet broken = reaches.where([=](double reach) {
    return reach == rules::kInfinity || reach > rules::exact_mul(rules::kFarOut, M);
  });
  for (int i = own_lane(); i < plan.n; i += kWarp) {
    decision.reach[i] = shared.reach[i];
    decision.broken[i] = decision.flagged[i] = contains(broken, i);
    decision.scores[i] = contains(broken, i) ? rules::kInfinity : shared.reach[i];
  }
  if (own_lane() != 0) return;
  *decision.outcome = {.typical_reach = M, .divisor = static_cast<double>(plan.m), .rows = 1};
  shared.unbroken = M < rules::kInfinity ? first_rows(plan.n) & ~broken : 0;
  // Each of n - f rows of diameter t has a reach of at most t, so t is at least M.
  shared.diameter = {key_of(M), key_of(rules::kInfinity)};
}

/// Like rules::connect_farther(), for this warp's lines. A pair with a broken row has the key 0.
__device__ void connect_lines(const WarpRows<Key> (&lines)[kLines], int n, Key t) {
  auto& shared = shared_memory<MdaShared>();
  Interval around{0, kNoKey};
  const auto note = [&](Key key) {
    if (key <= t && key > around.low) around.low = key;
    if (key > t && key < around.high) around.high = key;
  };
#pragma unroll
  for (int line = 0; line < kLines; ++line) {
    const int i = own_warp() + line * kWarps;
    if (i >= n) break;
    const RowSet farther = lines[line].where([=](Key key) { return key > t; });
    if (own_lane() == 0) shared.adjacent[i] = farther;
    note(lines[line].low);
    note(lines[line].high);
  }
  around = {max_of_lanes(around.low), min_of_lanes(around.high)};
  if (own_lane() == 0) shared.around[own_warp()] = around;
}

/// Whether k vertices cover the edges among those that are `present`. One warp calls it. It has the
/// reductions and branches of rules::search_cover(), and so the same bound on its rounds. Each
/// branch lowers k, which is at most 31, so lane l can hold entry l of the stack.
__device__ bool can_cover(RowSet present, int k) {
  const RowSet* const adjacent = shared_memory<MdaShared>().adjacent;
  const int lane = own_lane();
  RowSet saved_present = 0;
  int saved_k = 0;
  for (int depth = 0;;) {
    const auto degrees = warp_rows(kWarpRows, [=](int v) {
      return contains(present, v) ? __popcll(adjacent[v] & present) : 0;
    });
    const int edges = sum_of_lanes(degrees.low + degrees.high) / 2;
    if (edges == 0) return true;
    const auto most = static_cast<int>(
        max_of_lanes(static_cast<std::uint32_t>(std::max(degrees.low, degrees.high))));
    const RowSet forced = degrees.where([=](int degree) { return degree > k; });
    const RowSet leaves = degrees.where([](int degree) { return degree == 1; });
    if (edges > k * most || __popcll(forced) > k) {
      if (depth == 0) return false;
      --depth;
      present = __shfl_sync(~0u, saved_present, depth);
      k = __shfl_sync(~0u, saved_k, depth);
    } else if (forced != 0) {
      present &= ~forced;
      k -= __popcll(forced);
    } else if (leaves != 0) {
      present &= ~adjacent[rules::lowest_bit(leaves)];
      --k;
    } else {
      const int pivot =
          rules::lowest_bit(degrees.where([=](int degree) { return degree == most; }));
      if (most > 2) {  // Otherwise only cycles are left, in which any vertex will do.
        if (lane == depth) {
          saved_present = present & ~adjacent[pivot];
          saved_k = k - most;
        }
        ++depth;
      }
      present &= ~only_row(pivot);
      --k;
    }
  }
}

/// Like rules::narrow(). One warp calls it.
__device__ void narrow_diameter(RowSet unbroken, int k) {
  auto& shared = shared_memory<MdaShared>();
  const bool has_warp = own_lane() < static_cast<int>(blockDim.x / kWarp);
  const Interval around = shared.around[has_warp ? own_lane() : 0];
  const bool is_covered = can_cover(unbroken, k);
  const Key end = is_covered ? max_of_lanes(around.low) : min_of_lanes(around.high);
  if (own_lane() == 0) (is_covered ? shared.diameter.high : shared.diameter.low) = end;
}

/// Like rules::keep_lowest(), but it returns the m rows. One warp calls it.
__device__ RowSet lowest_rows(RowSet present, int m) {
  const RowSet* const adjacent = shared_memory<MdaShared>().adjacent;
  RowSet kept = 0;
  while (__popcll(kept) < m && __popcll(present) > m) {
    const int i = rules::lowest_bit(present & ~kept);
    const RowSet near = present & ~adjacent[i];
    const int k = __popcll(near) - m;
    if (near == present || (k >= 0 && can_cover(near, k))) {
      kept |= only_row(i);
      present = near;
    } else {
      present &= ~only_row(i);
    }
  }
  return __popcll(kept) == m ? kept : present;
}

__global__ void __launch_bounds__(kThreads, 1)
    select_mda_kernel(Plan plan, const Plan* chosen, rules::Distances distances,
                      rules::Decision decision) {
  if (chosen != nullptr) plan = *chosen;
  if (plan.ranks == 0) return;
  auto& shared = shared_memory<MdaShared>();
  const int n = plan.n;
  const double* const D = distances.D;
  for (int i = own_warp(); i < n; i += kWarps) {
    const double reach = reach_of(warp_rows(n, [=](int j) { return D[i * n + j]; }), n, plan.f);
    const bool is_finite = reach <= rules::longest_reach(distances.dtype);
    if (own_lane() == 0) shared.reach[i] = is_finite ? reach : rules::kInfinity;
  }
  __syncthreads();
  if (own_warp() == 0) mark_broken(plan, decision);
  __syncthreads();
  const RowSet unbroken = shared.unbroken;
  if (unbroken == 0) {
    return rules::fail_closed(BlockTeam{}, plan, decision, rules::Failure::kTooManyBroken);
  }

  WarpRows<Key> lines[kLines];
#pragma unroll
  for (int line = 0; line < kLines; ++line) {
    const int i = own_warp() + line * kWarps;
    const RowSet others = contains(unbroken, i) ? unbroken & ~only_row(i) : 0;
    lines[line] =
        warp_rows(kWarpRows, [=](int j) { return contains(others, j) ? key_of(D[i * n + j]) : 0; });
  }
  for (;;) {
    const Interval diameter = shared.diameter;
    const bool is_found = diameter.low >= diameter.high;
    connect_lines(lines, n,
                  is_found ? diameter.high : diameter.low + (diameter.high - diameter.low) / 2);
    __syncthreads();
    if (is_found) break;
    if (own_warp() == 0) narrow_diameter(unbroken, __popcll(unbroken) - plan.m);
    __syncthreads();
  }
  if (own_warp() != 0) return;
  const RowSet kept = lowest_rows(unbroken, plan.m);
  for (int i = own_lane(); i < n; i += kWarp) decision.weights[i] = contains(kept, i) ? 1 : 0;
}

}  // namespace

// -------------------------------------------------------------------------------------------------
// launcher

void select_mda(const Plan& plan, const rules::Distances& distances,
                const rules::Decision& decision, cudaStream_t stream, const Plan* chosen) {
  const auto threads = static_cast<unsigned>(std::min(plan.n * kWarp, kThreads));
  launch("select", select_mda_kernel, {.threads = threads, .shared = sizeof(MdaShared)}, stream,
         plan, chosen, distances, decision);
}

}  // namespace byzccl::kernels
