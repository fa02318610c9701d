// SPDX-License-Identifier: MIT
// The steps of a plan check, for the kernels that begin and end a planned call.

#pragma once

#include <cstring>

#include "kernels/device/flag.cuh"
#include "kernels/device/ptx.cuh"
#include "kernels/device/shared_memory.cuh"
#include "kernels/plan_check.hpp"

namespace byzccl::kernels {

inline constexpr unsigned kPlanCheckThreads = 32;

/// Returns 0 for null.
__device__ inline unsigned read_word(const unsigned* word) {
  if (word == nullptr) return 0;
  return SystemFlag(*const_cast<unsigned*>(word)).load(::cuda::memory_order_relaxed);
}

/// The number that this rank compares with the others.
__device__ inline unsigned own_number(const PlanCheck& check) {
  if (check.digest == nullptr) return check.number;
  return check.number | (static_cast<unsigned>(check.digest->words) & (check.number - 1));
}

/// PlanCounters::step as count_check() will leave it.
__device__ inline std::int64_t step_of(const PlanCheck& check) {
  const PlanCounters& counters = *check.memory.counters;
  if (!check.begins_step) return counters.step;
  return (check.is_replayed ? counters.launched : check.launched) + counters.replayed;
}

// One thread calls each of the functions below, unless its comment says otherwise.

/// kChecking comes before count_check(), and the other stages after it.
__device__ inline void enter_stage(const PlanMemory& memory, PlanStage stage) {
  if (memory.counters->failed != 0) return;  // The host needs the stage of the first failure.
  const unsigned checks = memory.counters->checks + (stage == PlanStage::kChecking ? 1 : 0);
  SystemFlag(*memory.progress)
      .store(checks * kPlanStages + static_cast<unsigned>(stage),
             stage == PlanStage::kMismatch ? ::cuda::memory_order_release
                                           : ::cuda::memory_order_relaxed);
}

__device__ inline void count_check(const PlanCheck& check) {
  PlanCounters& counters = *check.memory.counters;
  ++counters.checks;
  if (!check.begins_step) return;
  counters.step = step_of(check);
  if (check.is_replayed) {
    ++counters.replayed;
  } else {
    counters.launched = check.launched + 1;
  }
}

/// Holds the stream after the first failure. The work behind it cannot be withdrawn, so it runs
/// only once the host knows of the failure, and NCCL has been told to abort instead of waiting.
__device__ inline void hold_until_aborted(const PlanMemory& memory) {
  // The host sets its word just before ncclCommAbort(), which returns only after the kernels.
  constexpr std::int64_t kAbortNanoseconds = 250'000'000;
  if (memory.counters->failed != 0) return;
  memory.counters->failed = 1;
  while (read_word(memory.aborted) == 0) back_off();
  for (const std::int64_t since = nanoseconds(); nanoseconds() - since < kAbortNanoseconds;) {
    back_off();
  }
}

/// @param fault  the fault word of the fused kernels; not 0
__device__ inline void fail_by_fault(const PlanMemory& memory, unsigned fault) {
  SystemFlag(*memory.fault).store(fault, ::cuda::memory_order_relaxed);
  hold_until_aborted(memory);
}

/// @param number_of  returns the plan of a rank
template <class NumberOf>
__device__ void fail_by_mismatch(const PlanCheck& check, const NumberOf& number_of) {
  if (read_word(check.memory.aborted) != 0) return;  // An aborted sum leaves arbitrary numbers.
  for (int rank = 0; rank < check.ranks; ++rank) check.memory.numbers[rank] = number_of(rank);
  enter_stage(check.memory, PlanStage::kMismatch);
  hold_until_aborted(check.memory);
}

inline constexpr int kWeightValues = kCheckValues - 2;
inline constexpr int kBitsOfValue = 22;

/// The last kCheckValues values of a rank's row.
__device__ inline float* check_values_of(const PlanTable& table, int rank) {
  return table.rows + std::int64_t{rank + 1} * table.row_values - kCheckValues;
}

/// Returns ~0u for a value that no rank writes.
__device__ inline unsigned integer_in(float value) {
  return value >= 0 && value < 0x1p24f ? static_cast<unsigned>(value) : ~0u;
}

/// An aborted rank leaves old contents of NCCL's buffers in its row. The token tells them from a
/// plan that differs.
__device__ inline float token_of(const PlanCheck& check, int rank, unsigned number) {
  const std::uint64_t of_row = static_cast<std::uint64_t>(rank) << 32 | number;
  return static_cast<float>(
      1 + (rules::draw(rules::draw(0, check.memory.counters->checks), of_row) >> 41));
}

/// Implements begin_plan_check(). The whole grid calls it.
/// @param kept  so many values at the beginning of this rank's row are not written
__device__ inline void begin_check(const PlanCheck& check, const PlanTable& table, int kept) {
  const int own = check.rank * table.row_values;
  const int end = own + table.row_values;
  const int first = static_cast<int>(blockIdx.x * blockDim.x + threadIdx.x);
  const int threads = static_cast<int>(gridDim.x * blockDim.x);
  for (int i = first; i < check.ranks * table.row_values; i += threads) {
    if (i < own || i >= end || (i >= own + kept && i < end - kCheckValues)) table.rows[i] = 0;
  }
  if (first != 0) return;
  enter_stage(check.memory, PlanStage::kChecking);
  count_check(check);
  float* const values = check_values_of(table, check.rank);
  std::uint64_t bits = 0;
  std::memcpy(&bits, &check.weight, sizeof bits);
  for (int i = 0; i < kWeightValues; ++i, bits >>= kBitsOfValue) {
    values[i] = static_cast<float>(bits % (1u << kBitsOfValue));
  }
  values[kWeightValues] = token_of(check, check.rank, own_number(check));
  values[kWeightValues + 1] = static_cast<float>(own_number(check));
}

template <int kThreads>
struct CheckShared {
  bool differs[kThreads];
  bool is_stale[kThreads];
};

/// Implements compare_plans(). A whole block calls it, with CheckShared<kThreads>.
template <int kThreads>
__device__ void end_check(const PlanCheck& check, const PlanTable& table) {
  const auto number_of = [&](int rank) {
    return integer_in(check_values_of(table, rank)[kWeightValues + 1]);
  };
  bool differs = false;
  bool is_stale = false;
  for (int rank = static_cast<int>(threadIdx.x); rank < check.ranks; rank += kThreads) {
    const float* const values = check_values_of(table, rank);
    differs |= number_of(rank) != own_number(check);
    is_stale |= values[kWeightValues] != token_of(check, rank, number_of(rank));
    if (table.weights == nullptr) continue;
    std::uint64_t bits = 0;
    for (int i = kWeightValues - 1; i >= 0; --i)
      bits = bits << kBitsOfValue | integer_in(values[i]);
    std::memcpy(table.weights + rank, &bits, sizeof bits);
  }
  auto& shared = shared_memory<CheckShared<kThreads>>();
  shared.differs[threadIdx.x] = differs;
  shared.is_stale[threadIdx.x] = is_stale;
  __syncthreads();
  if (threadIdx.x != 0) return;
  for (int i = 1; i < kThreads && i < check.ranks; ++i) {
    differs |= shared.differs[i];
    is_stale |= shared.is_stale[i];
  }
  if (!is_stale && !differs) return enter_stage(check.memory, PlanStage::kRunning);
  if (!is_stale) return fail_by_mismatch(check, number_of);
  if (read_word(check.memory.aborted) != 0) return;
  SystemFlag(*check.memory.incomplete).store(1, ::cuda::memory_order_relaxed);
  hold_until_aborted(check.memory);
}

}  // namespace byzccl::kernels
