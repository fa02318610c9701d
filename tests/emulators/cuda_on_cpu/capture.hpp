// SPDX-License-Identifier: MIT
// Stream capture in the runtime emulator: how calls are recorded, and which calls it forbids.
//
// A call that waits, allocates or queries progress may be unsafe during a capture. Unless the
// calling thread's capture mode is relaxed, the call fails and invalidates the captures that forbid
// it. Those are the thread's own non-relaxed captures and, in the default mode, the global captures
// of all other threads. The emulator treats a call as unsafe unless CUDA promises that it is safe.
// Each capture covers one stream; forks and joins are rejected.

#pragma once

#include <cuda_runtime_api.h>

#include <functional>
#include <memory>
#include <thread>
#include <vector>

/// The captured work; a graph and everything that was made of it share it.
struct CUgraph_st {
  std::vector<std::function<void()>> work;
  std::vector<void*> memory;  ///< allocated during the capture; lives as long as the graph
};

namespace cuda_on_cpu {

struct Capture {
  cudaStreamCaptureMode mode;
  std::thread::id thread;
  std::shared_ptr<CUgraph_st> graph;
  bool valid = true;
};

/// cudaSuccess if the calling thread may make an unsafe call now.
cudaError_t check_unsafe();

/// Whether the stream is being captured. If so, capture() records work and returns the status.
bool is_captured(CUstream_st* stream);
cudaError_t capture(CUstream_st* stream, std::function<void()> work);
/// Invalidates the stream's capture. Returns `error`.
cudaError_t spoil(CUstream_st* stream, cudaError_t error);
/// Records memory that was allocated on a stream during its capture.
void capture_memory(CUstream_st* stream, void* memory);

}  // namespace cuda_on_cpu
