// SPDX-License-Identifier: MIT
// The first step of a completion check (fill_nan.hpp), for the kernels that begin one.

#pragma once

#include <byzccl/rules/result_check.hpp>

#include "kernels/fill_nan.hpp"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {

/// Implements begin_completion_check(). One thread calls it.
__device__ inline CompletionSum next_completion(int ranks, const unsigned* aborted,
                                                unsigned* count) {
  const unsigned number = read_word(count);
  SystemFlag(*count).store(number + 1, ::cuda::memory_order_relaxed);
  const double token = rules::check_token(number);
  return {read_word(aborted) == 0 ? token : 0, token * ranks};
}

}  // namespace byzccl::kernels
