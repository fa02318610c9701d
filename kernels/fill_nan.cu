// SPDX-License-Identifier: MIT
#include "kernels/fill_nan.hpp"

#include <cstdint>

#include "kernels/completion.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/view_table.hpp"
#include "kernels/plan_check.cuh"

namespace byzccl::kernels {
namespace {

/// One block suffices, because the kernel writes only after a failure or a fault.
constexpr unsigned kThreads = 128;

using Results = ViewTable<std::span<std::byte>, 128>;

template <class Word>
__device__ void set_bits(std::byte* begin, std::size_t bytes, std::uint64_t bits) {
  for (std::size_t i = threadIdx.x; i < bytes / sizeof(Word); i += kThreads) {
    reinterpret_cast<Word*>(begin)[i] = static_cast<Word>(bits);
  }
}

__global__ void __launch_bounds__(1) begin_completion_kernel(int ranks, const unsigned* aborted,
                                                             unsigned* count, CompletionSum* sum) {
  *sum = next_completion(ranks, aborted, count);
}

/// No host may see the end of an incomplete exchange before it knows of the failure.
__device__ void end_completion_check(const Failures& failures) {
  if (failures.sum == nullptr || failures.sum->value == failures.sum->wanted) return;
  if (threadIdx.x == 0 && read_word(failures.aborted) == 0) {
    SystemFlag(*failures.incomplete).store(failures.sum->cause, ::cuda::memory_order_relaxed);
    while (read_word(failures.aborted) == 0) back_off();
  }
  __syncthreads();
}

/// Threads disagree only if the abort begins while this kernel runs. The results were complete
/// then, and the call fails anyway.
__device__ void fill_nan(const Failures& failures, const Results& results) {
  end_completion_check(failures);
  const bool has_failed = read_word(failures.aborted) != 0 || read_word(failures.faulted) != 0;
  if (!has_failed && (failures.sum == nullptr || failures.sum->discards == 0)) return;
  // An element whose bits are all 1 is NaN in every floating-point dtype.
  const std::uint64_t bits = has_failed ? ~std::uint64_t{0} : 0;
  for (std::size_t i = 0; i < results.count; ++i) {
    std::byte* const begin = results.at[i].data();
    const std::size_t bytes = results.at[i].size();
    const std::size_t wide = reinterpret_cast<std::uintptr_t>(begin) % 8 == 0 ? bytes / 8 * 8 : 0;
    set_bits<std::uint64_t>(begin, wide, bits);
    set_bits<std::uint16_t>(begin + wide, bytes - wide, bits);
  }
}

__global__ void __launch_bounds__(kThreads)
    fill_nan_kernel(Failures failures, const __grid_constant__ Results results) {
  fill_nan(failures, results);
}

__global__ void __launch_bounds__(kThreads)
    end_planned_kernel(PlanMemory memory, Failures failures,
                       const __grid_constant__ Results results, std::int64_t* step) {
  fill_nan(failures, results);
  if (threadIdx.x != 0) return;
  if (step != nullptr) *step = memory.counters->step;
  if (const unsigned fault = read_word(failures.faulted); fault != 0) fail_by_fault(memory, fault);
  enter_stage(memory, PlanStage::kIdle);
}

}  // namespace

void begin_completion_check(int ranks, const unsigned* aborted, unsigned* count, CompletionSum* sum,
                            cudaStream_t stream) {
  launch("begin_completion_check", begin_completion_kernel, {}, stream, ranks, aborted, count, sum);
}

void fill_nan_if(const Failures& failures, std::span<const std::span<std::byte>> results,
                 cudaStream_t stream) {
  if (results.empty() && failures.sum == nullptr) return;
  do {
    launch("fill_nan", fill_nan_kernel, {.threads = kThreads}, stream, failures,
           Results::take(results));
  } while (!results.empty());
}

void end_planned(const PlanMemory& memory, const Failures& failures,
                 std::span<const std::span<std::byte>> results, std::int64_t* step,
                 cudaStream_t stream) {
  launch("end_planned", end_planned_kernel, {.threads = kThreads}, stream, memory, failures,
         Results::take(results), step);
  if (!results.empty()) fill_nan_if(failures, results, stream);
}

}  // namespace byzccl::kernels
