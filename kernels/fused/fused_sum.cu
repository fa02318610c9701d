// SPDX-License-Identifier: MIT
// An all-reduce with a rule whose result is a weighted sum. It runs as one kernel, or as two
// launches of that kernel with the selector in between.
//
//   sharded  ready | pull the shard of every vector, keep it, add up D's part | sums to all ranks |
//            decide | combine the kept shard, store it in every output | done
//   ring, one-shot
//            the vectors arrive (kernels/fused/arrival.cuh), add up all of D | decide | combine
//
// "|" marks a stage boundary. Barriers span all ranks in `sharded`, but after the arrival only this
// rank's blocks in ring and one-shot. Each block of each rank decides independently, from the same
// sums in the same order.

#include <byzccl/rules/select.hpp>

#include "kernels/combine/mix_lists.cuh"
#include "kernels/combine/weighted_sum.cuh"
#include "kernels/device/block_team.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/ordered_sums.cuh"
#include "kernels/distances/pairwise_registers.cuh"
#include "kernels/fused/arrival.cuh"
#include "kernels/fused/fused_launch.cuh"

namespace byzccl::kernels {

struct FusedSumJob {
  FusedPart part = FusedPart::kAll;
  FusedJob common;
  RowTable<kFusedRanks + 1> combined{};  ///< the vectors, then the previous output
  bool rows_aligned = false;             ///< the kernel's N measured rows are aligned
  bool combined_aligned = false;
  void* memory = nullptr;
  FusedMemory at{};
};

template <class T, int N>
struct FusedSumShared {
  union {  // must be first: strip_pairs() and list_row() expect offset 0
    StripShared<Compute<T>, rules::pair_count(N)> strip;
    CountShared<kStripThreads> mix;
  };
  MeetingShared meeting;
  RingShared ring;
};

/// A block's arrays for its decision, in its own piece of the memory.
struct BlockDecision {
  double* D;
  rules::Decision decision;
  void* scratch;
  Mix* mix;

  __device__ BlockDecision(const FusedSumJob& job, unsigned block) {
    auto* const own =
        static_cast<std::byte*>(job.memory) + job.at.blocks + block * job.at.block_bytes;
    D = reinterpret_cast<double*>(own);
    decision = rules::decision_at(job.common.plan, own + job.at.decision);
    scratch = own + job.at.scratch;
    mix = reinterpret_cast<Mix*>(own + job.at.mix);
  }
};

/// The selector for the rules for which decides_in_kernel() is true.
__device__ inline void select_in_block(const Plan& plan, const rules::Distances& distances,
                                       const rules::Decision& decision, void* scratch) {
  const auto select = [&](RuleKind kind) {  // constant kinds compile only their selectors
    Plan alone = rules::without_pre_aggregations(plan);
    alone.kind = kind;
    rules::select(BlockTeam{}, alone, distances, decision, scratch);
  };
  if (plan.kind == kind_of<rules::Mean>) {
    select(kind_of<rules::Mean>);
  } else {
    select(kind_of<rules::Krum>);  // multi_krum differs only in m
  }
}

/// [tiles, pairs]
__device__ inline double* tile_sums(const FusedSumJob& job) {
  return reinterpret_cast<double*>(static_cast<std::byte*>(job.memory) + job.at.tiles);
}

/// Sums the strips [first, end), which are whole tiles, tile by tile.
template <int N>
__device__ void add_tiles(const FusedSumJob& job, int first, int end) {
  const Plan& plan = job.common.plan;
  const int per_tile = job.common.columns.strips.per_tile;
  const int pairs = rules::pair_count(plan.lines);
  constexpr int kPairs = rules::pair_count(N);
  const auto* const partials =
      reinterpret_cast<const double*>(static_cast<std::byte*>(job.memory) + job.at.partials);
  __syncthreads();  // every strip has its sums
  for (std::int64_t item = std::int64_t{first / per_tile} * pairs + threadIdx.x;
       item < std::int64_t{end / per_tile} * pairs; item += kStripThreads) {
    const std::int64_t strip = item / pairs * per_tile;
    const int pair = pair_in_kernel(static_cast<int>(item % pairs), plan.lines, plan.ranks, N);
    tile_sums(job)[item] = add_in_order(partials + strip * kPairs + pair, per_tile, kPairs);
  }
  __syncthreads();  // every tile has its sums
}

/// Sums this rank's shards and stores the sums at every rank that decides by them. One block calls
/// it after all tiles are done.
__device__ inline void send_sums(const FusedSumJob& job) {
  const FusedJob& common = job.common;
  const Peers& peers = common.peers;
  const int pairs = rules::pair_count(common.plan.lines);
  const double* const tiles = tile_sums(job);
  const rules::Grid& grid = common.columns.grid;
  const bool has_all = has_all_columns(common.shape);
  const int first_shard = has_all ? 0 : peers.rank;
  const int shards = has_all ? peers.ranks : 1;
  for (int item = static_cast<int>(threadIdx.x); item < shards * pairs; item += kStripThreads) {
    const int shard = first_shard + item / pairs;
    const int pair = item % pairs;
    const std::int64_t skipped = has_all ? grid.first_tile(shard) : 0;
    const double sum = add_in_order(tiles + skipped * pairs + pair,
                                    grid.first_tile(shard + 1) - grid.first_tile(shard), pairs);
    for (int peer = 0; peer < peers.ranks; ++peer) {
      if (!has_all || peer == peers.rank) {
        peers.control[peer]->sums[shard * pairs + pair] = sum;
      }
    }
  }
}

/// Builds D from the sums of all shards, and runs the rule's selector.
__device__ inline void decide(const FusedSumJob& job, const BlockDecision& own) {
  const FusedJob& common = job.common;
  const Plan& plan = common.plan;
  if (plan.needs_distances) {
    const PeerControl& control = *common.peers.control[common.peers.rank];
    BlockTeam{}.for_each(plan.lines * plan.n, [&](int item) {
      own.D[item] = distance_at(control.sums, plan.ranks, plan.lines, plan.n, item);
    });
  }
  select_in_block(plan, {own.D, common.dtype}, own.decision, own.scratch);
  list_row<kStripThreads>(plan.ranks, own.decision, 0, job.combined.x[plan.ranks] != nullptr,
                          *own.mix);
  __syncthreads();  // the list is complete
}

constexpr int least_resident_blocks(int rows) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ / 100 == 10
  if (rows == 14) return 0;  // ptxas spills under any bound, and kResidentBlocks fit without one.
#endif
  return rows > 8 ? kResidentBlocks : kResidentBlocks + 1;
}

template <class T, int N>
__global__ void __launch_bounds__(kStripThreads, least_resident_blocks(N))
    fused_sum(const __grid_constant__ FusedSumJob job, const __grid_constant__ RowTable<N> rows) {
  const FusedJob& common = job.common;
  const Strips& strips = common.columns.strips;
  auto& shared = shared_memory<FusedSumShared<T, N>>();
  PeerMeeting meeting(common.peers, shared.meeting);
  if (!meeting.goes_on()) return;
  Arrival arrival(common, meeting, shared.ring);
  const bool begins = job.part != FusedPart::kCombine;
  if (begins && !arrival.begin<T>()) return;

  const bool measures = common.plan.needs_distances;
  const bool has_all = has_all_columns(common.shape);
  if (begins && (measures || has_all)) {
    constexpr int kTogether = N > 8 ? 4 : 8;  // Many pairs need the registers for their sums.
    for (int strip = common.first_strip(); strip < common.end_strip(); ++strip) {
      const ColumnRange columns = strips.at(strip);
      if (!arrival.bring<T, kTogether>(columns)) return;
      if (!measures) continue;
      auto* const partials = static_cast<std::byte*>(job.memory) + job.at.partials;
      strip_pairs<T, N>(
          rows.x, job.rows_aligned, columns,
          reinterpret_cast<double*>(partials) + std::int64_t{strip} * rules::pair_count(N));
    }
    // Blocks that have whole tiles sum them, which the last block would otherwise do alone.
    const bool has_tiles = common.block_strips % strips.per_tile == 0;
    if (measures && has_tiles) add_tiles<N>(job, common.first_strip(), common.end_strip());
    const auto sums = [&] {
      if (measures && !has_tiles) add_tiles<N>(job, 0, common.all_strips);
      if (measures) send_sums(job);
    };
    if (!arrival.end(sums)) return;
  }

  if (job.part == FusedPart::kMeasure) return;

  const BlockDecision own(job, begins ? blockIdx.x : 0);
  if (begins) decide(job, own);
  sum_columns<T, kStripThreads>(job.combined, strips.columns, job.combined_aligned, *own.mix,
                                own.decision.outcome,
                                [&](const auto& sum, std::int64_t column, std::int64_t left) {
                                  common.deliver(sum, column, left);
                                });
  if (!has_all) meeting.meet(WaitPoint::kDone, true, [] {});
}

namespace {

template <class T, int N>
void launch_rows(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  const FusedCall& call = launch.call;
  const auto ranks = static_cast<std::size_t>(call.plan.ranks);
  FusedSumJob job{.part = part, .common = launch.job(), .memory = call.memory, .at = launch.at};
  const FusedLaunch::Pointers kept = launch.combined();
  for (std::size_t i = 0; i < ranks; ++i) {
    job.combined.x[i] = kept[i];
  }
  job.combined.x[ranks] = launch.previous();
  const std::size_t combined = ranks + (job.combined.x[ranks] != nullptr);
  job.combined_aligned =
      are_aligned<Pack<T, kSumColumns<T>>>(std::span(job.combined.x).first(combined));

  // Pad unused rows with the rank's own vector. If D has an extra line, it uses the last row.
  FusedLaunch::Pointers places = kept;
  for (std::size_t i = ranks; i < places.size(); ++i) places[i] = kept[call.rank];
  if (call.plan.lines > call.plan.n) places[N - 1] = launch.previous();
  const std::span<const void* const> rows(places.data(), N);
  job.rows_aligned = are_aligned_but_zero<Pack<T, kRowColumns<T, N>>>(rows);

  kernels::launch("fused_sum", fused_sum<T, N>, launch.shape(part, sizeof(FusedSumShared<T, N>)),
                  stream, job, row_table<N>(rows));
}

}  // namespace

void launch_fused_sum(const FusedLaunch& launch, FusedPart part, cudaStream_t stream) {
  with_dtype(launch.call.dtype, [&]<class T>(Type<T>) {
    const int rows = kernel_rows(launch.call.plan.lines, launch.call.dtype);
    if constexpr (sizeof(T) < 8) {
      if constexpr (sizeof(T) == 4) {
        if (rows == 14) return launch_rows<T, 14>(launch, part, stream);
      }
      if (rows == 16) return launch_rows<T, 16>(launch, part, stream);
    }
    launch_rows<T, 8>(launch, part, stream);
  });
}

}  // namespace byzccl::kernels
