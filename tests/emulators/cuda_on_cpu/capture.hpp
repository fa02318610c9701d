// SPDX-License-Identifier: MIT
// Stream capture in the runtime emulator: how calls are recorded, and which calls it forbids.
//
// A call that waits, allocates or queries progress may be unsafe during a capture. Unless the
// calling thread's capture mode is relaxed, the call fails and invalidates the captures that forbid
// it. Those are the thread's own non-relaxed captures and, in the default mode, the global captures
// of all other threads. The emulator treats a call as unsafe unless CUDA promises that it is safe.
//
// A stream enters a capture by waiting for one of its events, and all its work must be joined again
// before the capture ends. A graph runs its nodes one at a time, and always takes the node that was
// captured last among those that may run, so that a missing dependency shows.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <functional>
#include <memory>
#include <set>
#include <vector>

/// The captured work; a graph and everything that was made of it share it.
struct CUgraph_st {
  using Node = std::function<cudaError_t(cudaStream_t)>;  ///< enqueues on the stream of a replay
  std::vector<Node> work;
  std::vector<void*> memory;  ///< allocated during the capture; lives as long as the graph
  std::vector<std::shared_ptr<void>> user_objects;
};

namespace cuda_on_cpu {

struct Capture;

/// What an event records on a captured stream.
struct CapturePoint {
  std::weak_ptr<Capture> capture;
  std::set<std::size_t> nodes;  ///< the nodes that later work depends on
};
CapturePoint point_of(CUstream_st* stream);
cudaError_t wait_for(CUstream_st* stream, const CapturePoint& point);

/// cudaSuccess if the calling thread may make an unsafe call now.
cudaError_t check_unsafe();

/// Whether the stream is being captured. If so, capture() records work and returns the status.
bool is_captured(CUstream_st* stream);
cudaError_t capture(CUstream_st* stream, std::function<void()> work);
cudaError_t capture_node(CUstream_st* stream, CUgraph_st::Node node);
/// Invalidates the stream's capture. Returns `error`.
cudaError_t spoil(CUstream_st* stream, cudaError_t error);
/// Records memory that was allocated on a stream during its capture.
void capture_memory(CUstream_st* stream, void* memory);
/// Whether the memory was allocated in the stream's capture. No other may be freed there.
bool is_captured_memory(CUstream_st* stream, void* memory);

}  // namespace cuda_on_cpu
