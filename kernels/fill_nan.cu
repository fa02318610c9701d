// SPDX-License-Identifier: MIT
#include "kernels/fill_nan.hpp"

#include <algorithm>
#include <cstdint>

#include "kernels/device/flag.cuh"
#include "kernels/device/launch_kernel.cuh"

namespace byzccl::kernels {
namespace {

/// One block suffices, because the kernel writes only after a failure.
constexpr unsigned kThreads = 128;
constexpr std::size_t kMostResults = 128;

struct Results {
  std::size_t count;
  std::byte* begin[kMostResults];
  std::size_t bytes[kMostResults];
};

__device__ bool is_set(const unsigned* word) {
  return word != nullptr &&
         SystemFlag(*const_cast<unsigned*>(word)).load(::cuda::memory_order_relaxed) != 0;
}

/// An element whose bits are all 1 is NaN in every floating-point dtype.
template <class Word>
__device__ void set_bits(std::byte* begin, std::size_t bytes) {
  for (std::size_t i = threadIdx.x; i < bytes / sizeof(Word); i += kThreads) {
    reinterpret_cast<Word*>(begin)[i] = static_cast<Word>(~Word{0});
  }
}

/// Threads disagree only if the abort begins while this kernel runs. The results were complete
/// then, and the call fails anyway.
__global__ void __launch_bounds__(kThreads)
    fill_nan_kernel(const unsigned* aborted, const unsigned* faulted,
                    const __grid_constant__ Results results) {
  if (!is_set(aborted) && !is_set(faulted)) return;
  for (std::size_t i = 0; i < results.count; ++i) {
    std::byte* const begin = results.begin[i];
    const std::size_t bytes = results.bytes[i];
    const std::size_t wide = reinterpret_cast<std::uintptr_t>(begin) % 8 == 0 ? bytes / 8 * 8 : 0;
    set_bits<std::uint64_t>(begin, wide);
    set_bits<std::uint16_t>(begin + wide, bytes - wide);
  }
}

}  // namespace

void fill_nan_if(const unsigned* aborted, const unsigned* faulted,
                 std::span<const std::span<std::byte>> results, cudaStream_t stream) {
  for (std::size_t first = 0; first < results.size(); first += kMostResults) {
    Results some{};
    some.count = std::min(kMostResults, results.size() - first);
    for (std::size_t i = 0; i < some.count; ++i) {
      some.begin[i] = results[first + i].data();
      some.bytes[i] = results[first + i].size();
    }
    launch("fill_nan", fill_nan_kernel, {.threads = kThreads}, stream, aborted, faulted, some);
  }
}

}  // namespace byzccl::kernels
