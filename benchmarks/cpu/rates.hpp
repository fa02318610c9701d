// SPDX-License-Identifier: MIT
// Measures the machine's peak rates, from which the roofline bounds (floors) are computed.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <span>

namespace byzccl::bench {

/// The operations per second of Rates (benchmarks/common/floors.hpp), summed over all threads.
struct CpuRates {
  double subtract_fma = 0;
  double fma = 0;
  double min_max = 0;
};

/// For a 16-bit dtype, `min_max` is that of 16-bit integers, as which its elements are sorted.
CpuRates measure_rates(int threads, DType dtype);

/// Returns the bytes per second at which `threads` threads read rows of `bytes` bytes, in the best
/// of 5 to 50 passes. For small rows this is the cache bandwidth. Thread startup is not timed.
double read_rate(std::span<const void* const> rows, std::size_t bytes, int threads);

}  // namespace byzccl::bench
