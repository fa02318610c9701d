// SPDX-License-Identifier: MIT
// The check of an exchange's results (rules/result_check.hpp). Its record takes the place of the
// token in the completion check (fill_nan.hpp), so that one sum serves both.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rules/result_check.hpp>
#include <cstddef>
#include <cstdint>
#include <span>

#include "kernels/fill_nan.hpp"

namespace byzccl::kernels {

std::size_t read_results_scratch_bytes(std::span<const rules::CheckedBlock> blocks, int sums);

/// Writes the evidence into the first copy of the record, and digests [blocks].
void read_results(const rules::ResultCheck& check, std::span<const rules::CheckedBlock> blocks,
                  std::uint64_t* digests, void* scratch, cudaStream_t stream);

/// Acts as begin_completion_check(), and completes the record with the token and `digests`.
void complete_record(const rules::ResultCheck& check, std::span<const std::uint64_t> digests,
                     const unsigned* aborted, unsigned* count, CompletionSum* sum,
                     cudaStream_t stream);

/// Writes the verdict from the sum of all ranks' records, and leaves its outcome in *sum.
void judge_records(const rules::ResultCheck& check, CompletionSum* sum, cudaStream_t stream);

}  // namespace byzccl::kernels
