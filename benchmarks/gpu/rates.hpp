// SPDX-License-Identifier: MIT
// Measures the device's peak rates.

#pragma once

#include "benchmarks/cpu/rates.hpp"
#include "benchmarks/gpu/timer.hpp"

namespace byzccl::bench {

struct DeviceRates {
  double copy = 0;  ///< bytes read plus written per second in a device-to-device copy
  double read = 0;  ///< bytes read per second
  Rates rates;      ///< float32 operations per second
};

/// @param bytes   the size of the memory that is copied and read; several times the cache size
/// @param rounds  the iterations of the float32 loops
DeviceRates measure_device_rates(const Timer& timer, std::size_t bytes, int rounds);

}  // namespace byzccl::bench
