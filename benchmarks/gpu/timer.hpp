// SPDX-License-Identifier: MIT
// Times work on a stream with CUDA events, each time with a cold cache.

#pragma once

#include <cstdint>
#include <functional>
#include <memory>

#include "benchmarks/common/floors.hpp"
#include "csrc/device/cuda/owners.hpp"

namespace byzccl::bench {

/// Returns stream-ordered device memory that is filled with zeros.
std::shared_ptr<void> zeros(std::size_t bytes, cudaStream_t stream);

class Timer {
 public:
  Timer();

  cudaStream_t stream() const { return stream_.get(); }

  /// Enqueues the work once to warm up, then `count` times. Before each repetition, a read of other
  /// data evicts the L2 cache and leaves no dirty lines. The host enqueues ahead during that read.
  Times time_calls(std::int64_t count, const std::function<void()>& work) const;

 private:
  const cuda::Stream stream_;
  const std::size_t flush_bytes_;
  const std::shared_ptr<void> flush_;
};

/// The device's peak rates. `bytes` counts those read plus those written in a copy on the device.
struct DeviceRates : Rates {
  double read = 0;  ///< bytes read per second
};
DeviceRates measure_rates(const Timer& timer);

}  // namespace byzccl::bench
