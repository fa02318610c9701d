// SPDX-License-Identifier: MIT
// The kernels with which ranks check that they have launched the same plan, and the memory through
// which these kernels report to the host (csrc/communicator/planned_executor.cpp).

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/digest.hpp>
#include <byzccl/rules/sketch.hpp>
#include <cstdint>

namespace byzccl::kernels {

/// The counters of a communicator, in device memory. They are zero at first.
struct PlanCounters {
  std::int64_t step;      ///< the step of the current exchange
  std::int64_t launched;  ///< the steps that the host has counted
  std::int64_t replayed;  ///< the steps in replays of CUDA graphs, which the host does not see
  unsigned checks;        ///< the checks so far
  unsigned failed;        ///< 1 after the first failure
};

/// The host's progress word is PlanCounters::checks * kPlanStages + the stage, modulo 2^32.
enum class PlanStage : unsigned { kIdle, kChecking, kRunning, kMismatch };
inline constexpr unsigned kPlanStages = 4;

/// Everything but the counters is in pinned host memory.
struct PlanMemory {
  PlanCounters* counters = nullptr;
  unsigned* progress = nullptr;
  unsigned* fault = nullptr;    ///< receives the fault word of the fused kernels
  unsigned* numbers = nullptr;  ///< [ranks] receives the plan of each rank before kMismatch
  const unsigned* aborted = nullptr;
  unsigned* incomplete = nullptr;  ///< is set if messages have ended without their data
};

struct PlanCheck {
  PlanMemory memory;
  int rank = 0;
  int ranks = 1;
  unsigned number = 0;        ///< this rank's plan, below 2^24
  bool begins_step = false;   ///< whether it is the first check of an exchange
  bool is_replayed = false;   ///< whether it is part of a CUDA graph
  std::int64_t launched = 0;  ///< the host's count of steps, unless it is replayed
  /// If it is set, `number` is a power of two, and bits of this digest fill the bits below it.
  const rules::DigestSums* digest = nullptr;
  double weight = 0;  ///< the weight of this rank's vector, which travels with the number
};

/// Each row ends with so many values: three with the bits of the rank's weight, a token that shows
/// that the row is not stale, and the rank's number. All are integers, which a sum with zeros
/// keeps.
inline constexpr int kCheckValues = 5;

/// A row for each rank in device memory.
struct PlanTable {
  float* rows = nullptr;
  int row_values = kCheckValues;
  double* weights = nullptr;  ///< [ranks] receives the weights at the end of the check; may be null
};

/// Begins a check, and fills the table with zeros and this rank's values.
void begin_plan_check(const PlanCheck& check, const PlanTable& table, cudaStream_t stream);

/// Acts as begin_plan_check(), and then as summarize() into this rank's row, without a launch more.
void summarize_for_check(const rules::SketchedView& vector, const PlanCheck& check,
                         const PlanTable& table, void* scratch, cudaStream_t stream);

/// Ends a check once the table has the rows of all ranks. If the numbers differ or a row is
/// stale, it holds the stream until the host has aborted.
void compare_plans(const PlanCheck& check, const PlanTable& table, cudaStream_t stream);

}  // namespace byzccl::kernels
