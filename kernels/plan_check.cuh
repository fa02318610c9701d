// SPDX-License-Identifier: MIT
// The steps of a plan check, for the kernels that begin and end a planned call.

#pragma once

#include "kernels/device/flag.cuh"
#include "kernels/device/ptx.cuh"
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

// One thread calls each of the functions below.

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
  if (check.is_replayed) {
    counters.step = counters.launched + counters.replayed++;
  } else {
    counters.step = check.launched + counters.replayed;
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

}  // namespace byzccl::kernels
