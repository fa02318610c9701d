// SPDX-License-Identifier: MIT
// Measures the machine's peak rates, from which the roofline bounds (floors) are computed.

#pragma once

#include <cstddef>
#include <span>

namespace byzccl::bench {

/// float32 operations per second, summed over all threads.
struct Rates {
  double subtract_fma = 0;  ///< equal numbers of subtractions and FMAs, in registers
  double fma = 0;           ///< FMAs alone, because some CPUs subtract in separate units
  double min_max = 0;       ///< equal numbers of min and max operations, in registers
  double min_max_16 = 0;    ///< the same for 16-bit integers; CPU only
};

/// @param seconds  the approximate duration of each measurement
Rates measure_rates(int threads, double seconds);

/// Returns the bytes per second at which `threads` threads read rows of `bytes` bytes, in the best
/// of `passes` passes. For small rows this is the cache bandwidth. Thread startup is not timed.
double read_rate(std::span<const void* const> rows, std::size_t bytes, int threads, int passes);

}  // namespace byzccl::bench
