// SPDX-License-Identifier: MIT
// The last kernels of an exchange between devices.
//
// An aborted NCCL kernel still signals its peers, whose kernels then end normally on old data. Each
// exchange therefore ends with a completion check: a sum in which each rank gives a new token, but
// only if it had not begun to abort when its messages ended. Old data cannot add up to that sum.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <cstdint>
#include <span>

#include "kernels/plan_check.hpp"

namespace byzccl::kernels {

struct CompletionSum {
  double value;               ///< this rank's token, and then the sum of all ranks' tokens
  double wanted;              ///< that sum if no rank has aborted
  std::int64_t discards = 0;  ///< If it is not 0, the check of the results has found them harmful.
  unsigned cause = 1;         ///< what Failures::incomplete gets: 1, or a harmful ResultFinding
};

/// Writes *sum. The stream's earlier messages must be all of the exchange.
/// @param count  the completion checks so far, in pinned host memory; it is incremented
void begin_completion_check(int ranks, const unsigned* aborted, unsigned* count, CompletionSum* sum,
                            cudaStream_t stream);

/// What shows that an exchange has failed.
struct Failures {
  const unsigned* aborted = nullptr;
  const unsigned* faulted = nullptr;   ///< may be null
  const CompletionSum* sum = nullptr;  ///< null if the exchange has no completion check
  unsigned* incomplete = nullptr;      ///< is set if that check fails
};

/// Fills `results` with NaN if the exchange has failed when the kernel runs, or with zeros if they
/// are discarded. After a failed completion check it holds the stream until the host has aborted.
/// @param results  vectors of any floating-point dtype in device memory
void fill_nan_if(const Failures& failures, std::span<const std::span<std::byte>> results,
                 cudaStream_t stream);

/// Ends the work that follows a plan check, and acts as fill_nan_if(). It also holds the stream
/// after a fault.
/// @param step  receives PlanCounters::step, in device memory; may be null
void end_planned(const PlanMemory& memory, const Failures& failures,
                 std::span<const std::span<std::byte>> results, std::int64_t* step,
                 cudaStream_t stream);

}  // namespace byzccl::kernels
