// SPDX-License-Identifier: MIT
// Times work on a stream with CUDA events, each time with a cold cache.

#pragma once

#include <cuda_runtime_api.h>

#include <functional>
#include <memory>

#include "benchmarks/common/stopwatch.hpp"

namespace byzccl::bench {

class Timer {
 public:
  Timer(cudaStream_t stream, const Patience& patience);
  ~Timer();
  Timer(const Timer&) = delete;
  Timer& operator=(const Timer&) = delete;

  cudaStream_t stream() const { return stream_; }

  /// Enqueues the work once to warm up, then as often as the patience allows. Before each
  /// repetition, a read of other data evicts the L2 cache and leaves no dirty lines. The host
  /// enqueues ahead during that read.
  ///
  /// @param calls  how many times `work` performs the timed operation
  Times time_of(const std::function<void()>& work, int calls = 1) const;

 private:
  void clear_cache() const;

  static constexpr int kMost = 100;  // repetitions

  const cudaStream_t stream_;
  const Patience patience_;
  std::size_t flush_bytes_;
  std::shared_ptr<void> flush_;
  cudaEvent_t begin_[kMost];
  cudaEvent_t end_[kMost];
};

}  // namespace byzccl::bench
