// SPDX-License-Identifier: MIT
// A bucket's summaries are so small that the launches cost more than the arithmetic. These kernels
// therefore do in two launches what the general pipeline does in ten.

#include "kernels/decide_bucket.hpp"

#include <algorithm>
#include <byzccl/rules/select.hpp>
#include <limits>
#include <type_traits>

#include "kernels/device/block.cuh"
#include "kernels/device/elements.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/ordered_sums.cuh"
#include "kernels/device/participants.cuh"
#include "kernels/healthy_bucket.cuh"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

// -------------------------------------------------------------------------------------------------
// kernels

/// A block measures kSide summaries against kSide others, so that it reads each value once for
/// kSide pairs. kLanes threads then add up the terms of each pair.
constexpr int kSide = 4;
constexpr int kPairs = kSide * kSide;
constexpr int kLanes = 8;
constexpr int kMeasureThreads = kPairs * kLanes;

template <class C>
struct MeasureShared {
  C terms[kPairs][kMeasureThreads + kLanes];  // The padding avoids bank conflicts.
  double lanes[kPairs][kLanes];
};

template <class C>
__device__ const C* summary_of(const Summaries& summaries, int row) {
  const int within = row < summaries.count ? row : summaries.count - 1;
  return reinterpret_cast<const C*>(static_cast<const std::byte*>(summaries.rows) +
                                    summaries.row_bytes * within);
}

/// Writes the distances between rows from `top` on and rows from `left` on.
template <class C>
__device__ void measure_square(const Summaries& summaries, int top, int left, double* measures) {
  const int thread = static_cast<int>(threadIdx.x);
  C terms[kPairs] = {};
#pragma unroll 4
  for (int value = thread; value <= rules::kLostAt; value += kMeasureThreads) {
    C a[kSide];
    C b[kSide];
#pragma unroll
    for (int k = 0; k < kSide; ++k) {
      a[k] = summary_of<C>(summaries, top + k)[value];
      b[k] = summary_of<C>(summaries, left + k)[value];
    }
#pragma unroll
    for (int pair = 0; pair < kPairs; ++pair) {
      const C difference = a[pair / kSide] - b[pair % kSide];
      terms[pair] = fused(difference, difference, terms[pair]);
    }
  }
  auto& shared = shared_memory<MeasureShared<C>>();
#pragma unroll
  for (int pair = 0; pair < kPairs; ++pair) shared.terms[pair][thread] = terms[pair];
  __syncthreads();
  const int pair = thread / kLanes;
  double sum = 0;
  for (int k = thread % kLanes; k < kMeasureThreads; k += kLanes) {
    sum += static_cast<double>(shared.terms[pair][k]);
  }
  shared.lanes[pair][thread % kLanes] = sum;
  __syncthreads();
  const int i = top + pair / kSide;
  const int j = left + pair % kSide;
  if (thread % kLanes != 0 || i >= j || j >= summaries.count) return;
  sum = add_in_order(shared.lanes[pair], kLanes, 1);
  if constexpr (std::is_same_v<C, float>) {
    if (!rules::is_finite(sum))
      sum = rules::wide_distance(summary_of<C>(summaries, i), summary_of<C>(summaries, j));
  }
  measures[rules::pair_index(i, j, summaries.count)] = sum;
}

/// Block 0 writes the norms and ends the check. The others share the upper triangle of D.
template <class C>
__global__ void __launch_bounds__(kMeasureThreads)
    measure_summaries_kernel(Summaries summaries, double* measures,
                             const __grid_constant__ PlanCheck check, PlanTable table) {
  if (blockIdx.x > 0) {
    int row = 0;
    int column = static_cast<int>(blockIdx.x) - 1;
    for (int length = (summaries.count + kSide - 1) / kSide; column >= length; ++row) {
      column -= length--;
    }
    return measure_square<C>(summaries, row * kSide, (row + column) * kSide, measures);
  }
  for (int i = static_cast<int>(threadIdx.x); i < summaries.count; i += kMeasureThreads) {
    const C norm = summary_of<C>(summaries, i)[rules::kNormAt];
    measures[rules::pair_count(summaries.count) + i] = static_cast<double>(norm * norm);
  }
  if (check.memory.counters != nullptr) end_check<kMeasureThreads>(check, table);
}

constexpr int kDecideThreads = 512;  // as in select.cu

static_assert(sizeof(rules::BucketDecision) + sizeof(rules::BudgetCall) + sizeof(double*) <= 4096,
              "the arguments exceed the size that every CUDA version allows a kernel");

/// Writes entry `item` of the voters' D [n + 1, n], whose last line has the squared norms, adds it
/// to the totals, and returns it. It belongs to the vectors i and j, where i is -1 for a norm.
__device__ double spread_measure(const rules::BucketDecision& job, int vectors, int i, int j,
                                 int item, double* D) {
  const double total = job.is_first ? 0 : job.totals[item];
  double sum = 0;
  if (i != j) {
    const int index = i < 0 ? rules::pair_count(vectors) + j
                            : rules::pair_index(i < j ? i : j, i < j ? j : i, vectors);
    sum = job.parts == 1
              ? job.measures[index]
              : add_in_order(job.measures + index, job.parts, rules::measure_count(vectors));
  }
  const double entry = rules::finite_sum_or_infinity(sum);
  D[item] = entry;
  job.totals[item] = total + entry;
  return entry;
}

__device__ void write_factor(const rules::Share& share, DType dtype, void* factor) {
  const double weight = share.outcome.failure == rules::Failure::kNone
                            ? share.weights[0]
                            : std::numeric_limits<double>::quiet_NaN();
  if (dtype == DType::kFloat64) {
    *static_cast<double*>(factor) = weight;
  } else if (dtype == DType::kFloat32) {
    *static_cast<float*>(factor) = static_cast<float>(weight);
  } else {
    *static_cast<BFloat16*>(factor) = narrow<BFloat16>(static_cast<float>(weight));
  }
}

/// One block is slow to clear a vector, but a kernel for that would delay every healthy bucket.
__device__ void prepare_premultiplied(const rules::BucketDecision& job, int vectors) {
  const rules::Premultiplied& own = job.premultiplied;
  const rules::Share& share = *job.share;
  if (threadIdx.x == 0) write_factor(share, job.dtype, own.factor);
  const bool is_finite = job.measures[rules::pair_count(vectors) + own.summary] < rules::kInfinity;
  if (is_finite || share.weights[0] != 0 || share.outcome.failure != rules::Failure::kNone) return;
  using Unit = BFloat16;  // It has the least size and alignment of all dtypes.
  constexpr int V = kWidest<Unit>;
  const auto count = static_cast<std::int64_t>(own.bytes / sizeof(Unit));
  for (std::int64_t i = std::int64_t{threadIdx.x} * V; i < count;
       i += std::int64_t{blockDim.x} * V) {
    store(Pack<Unit, V>{}, static_cast<Unit*>(own.x) + i, count - i);
  }
}

/// Decides for any bucket, with the code of the host. The selector and the list of participants
/// take turns in the shared memory.
/// @param all  begins with the voters' D
template <class R>
__device__ __forceinline__ void decide_by_rule(const rules::BucketDecision& job,
                                               const rules::BudgetCall& call, double* all) {
  const BlockTeam team;
  const int n = job.plan.n;
  const rules::Decision& decision = job.decision;
  auto* const bytes = reinterpret_cast<std::uint8_t*>(decision.outcome);
  team.for_each(static_cast<int>(rules::decision_bytes(job.plan)), [=](int i) { bytes[i] = 0; });

  Plan plan = job.plan;
  double* D = all;
  if (job.counted != nullptr) {
    const Participants& list = list_participants(job.counted, n);
    plan = job.plans[list.count];
    D = all + std::int64_t{n + 1} * n;
    keep_participants(list, n, job.plan.lines, all, D);
    __syncthreads();
  }
  plan.kind = kind_of<R>;  // The plan has this kind already, but not as a compile-time constant.
  plan.has_wide_distances = job.plan.has_wide_distances;
  if (plan.ranks > 0) {
    rules::select_by_distance(SortingTeam<kDecideThreads>{}, plan, {D, job.dtype}, decision,
                              all + 2 * std::int64_t{n + 1} * n);
  }
  __syncthreads();

  const Participants* const list =
      job.counted != nullptr ? &list_participants(job.counted, n) : nullptr;
  if (call.state != nullptr) {
    rules::apply_budget(team, plan, call, D, decision, list != nullptr ? list->vector : nullptr,
                        list != nullptr ? list->weight : call.weight);
  }
  if (list != nullptr) {
    expand_decision(*list, plan, n, decision);
  } else if (job.weighs) {
    rules::weigh(team, n, call.weight, decision);
  }
  __syncthreads();
  if (threadIdx.x == 0) *job.share = rules::take_share(n, decision, {job.own});
}

/// @param all  scratch for two matrices [n + 1, n], and then for the selector
template <class R>
__global__ void __launch_bounds__(kDecideThreads, 1)
    decide_bucket_kernel(const __grid_constant__ rules::BucketDecision job,
                         const __grid_constant__ rules::BudgetCall call, double* all) {
  const int n = job.plan.n;
  bool is_decided = false;
  if (may_be_healthy(job.plan, call)) {
    is_decided = decide_healthy(job, call, [&](int i, int j) {
      return spread_measure(job, n, i < n ? i : -1, j, i * n + j, all);
    });
  } else {
    BlockTeam{}.for_each((n + 1) * n, [&](int item) {
      const int i = item / n < n ? call.vector[item / n] : -1;
      spread_measure(job, call.vectors, i, call.vector[item % n], item, all);
    });
  }
  if (!is_decided) decide_by_rule<R>(job, call, all);
  if (job.premultiplied.factor == nullptr) return;
  __syncthreads();
  prepare_premultiplied(job, call.vectors);
}

std::size_t matrix_bytes(const Plan& plan) { return sizeof(double) * (plan.n + 1) * plan.n; }

}  // namespace

// -------------------------------------------------------------------------------------------------
// launchers

void measure_summaries(const Summaries& summaries, double* measures, const PlanCheck& check,
                       const PlanTable& table, cudaStream_t stream) {
  static_assert(sizeof(CheckShared<kMeasureThreads>) <= sizeof(MeasureShared<float>));
  const int side = (summaries.count + kSide - 1) / kSide;
  const bool is_wide = summaries.dtype == DType::kFloat64;
  launch("measure_summaries",
         is_wide ? measure_summaries_kernel<double> : measure_summaries_kernel<float>,
         {.blocks = 1 + side * (side + 1) / 2,
          .threads = kMeasureThreads,
          .shared = is_wide ? sizeof(MeasureShared<double>) : sizeof(MeasureShared<float>)},
         stream, summaries, measures, check, table);
}

std::size_t bucket_scratch_bytes(const Plan& plan) {
  return 2 * matrix_bytes(plan) + rules::select_scratch_bytes(plan);
}

void decide_bucket(const rules::BucketDecision& job, rules::BudgetCall call, void* scratch,
                   cudaStream_t stream) {
  const int n = job.plan.n;
  auto* const all = static_cast<double*>(scratch);
  call.norms = all + std::int64_t{n} * n;
  // A warp takes a line of D. A block that may have to clear the vector needs all threads.
  const int threads = job.premultiplied.factor != nullptr
                          ? kDecideThreads
                          : std::min((n + 1) * kWarp, kDecideThreads);
  launch("decide_bucket",
         job.plan.kind == RuleKind::kClippedMean ? decide_bucket_kernel<rules::ClippedMean>
                                                 : decide_bucket_kernel<rules::GuardedMean>,
         {.threads = static_cast<unsigned>(threads),
          .shared = std::max(
              {sizeof(SortShared<kDecideThreads>), sizeof(Participants), sizeof(HealthyShared)})},
         stream, job, call, all);
}

}  // namespace byzccl::kernels
