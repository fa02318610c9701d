// SPDX-License-Identifier: MIT
// The parts of the runtime emulator that launches, graphs and the NCCL emulator use.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <functional>

#include "cuda_on_cpu/device.hpp"

namespace cuda_on_cpu {

/// Settings that a test may change while nothing else runs.
struct Machine {
  int devices = 1;
  bool peers_reach = true;        ///< devices can reach each other's memory
  std::size_t largest_block = 0;  ///< the limit for cudaMalloc(); 0: none
  /// Each holds one block of a cooperative launch. With 0, devices report one and any grid fits.
  int multiprocessors = 0;
  /// If it is not negative, an IPC handle opens, but only its first so many bytes (a multiple of
  /// the page size) reach the peer. This happens on PCIe with ACS or an IOMMU.
  std::ptrdiff_t working_ipc_bytes = -1;
  int nvlink_island = 0;  ///< NVLink joins so many consecutive devices; 1: only PCIe; 0: all
  /// cudaMalloc() is slow and waits for the work of all devices, as it may under peer access.
  bool malloc_waits = false;
  /// The number of bytes that start as garbage in a block that other processes may map. The other
  /// pages are zero, and cost nothing until they are used.
  std::size_t shared_garbage = ~std::size_t{0};
};
Machine& machine();

/// What one thread has asked of the CUDA and NCCL emulators.
struct Counts {
  int allocations = 0;
  int waits = 0;  ///< synchronizations with a stream or an event
  int kernels = 0;
  int copies = 0;       ///< calls of cudaMemcpyAsync and cudaMemsetAsync
  int events = 0;       ///< calls of cudaEventRecord and cudaStreamWaitEvent
  int nccl_groups = 0;  ///< a collective is one
};
Counts& counts_of_thread();

/// Sees the launches, copies, events, waits and allocations of all threads, by the name of the
/// call. `kernel` is null except in a launch.
using Observer = void (*)(const char* call, const void* kernel);
/// Null removes the observer. Both functions are thread-safe.
void set_observer(Observer observer);
void note(const char* call, const void* kernel = nullptr);

/// Makes the calling thread's next `count` event queries fail, as all do after a kernel has failed.
void fail_event_queries(int count);

/// The total bytes of all device-to-device copies so far.
std::size_t copied_on_device();

/// The number of cooperative launches so far in the default memory synchronization domain.
std::size_t cooperative_launches_in_default_domain();

/// Whether the stream has been created and not destroyed.
bool stream_exists(cudaStream_t stream);

/// Returns `error`, and records it as the thread's last error if it is one.
cudaError_t answer(cudaError_t error);

/// Does `work` on the stream, after all that was enqueued before, or captures it. Its exception
/// becomes the stream's sticky error.
cudaError_t enqueue(cudaStream_t stream, std::function<void()> work);

/// Checks the launch as the runtime does, and enqueues it.
cudaError_t enqueue_grid(const GridShape& shape, std::function<void()> lane, cudaStream_t stream);

/// The calling thread's current device.
int current_device();

// As in CUDA, a call creates the primary context of the thread's current device, unless it only
// asks about devices, versions or errors. A rank that gets a second context aborts the program. A
// process counts as a rank if the environment has CUDA_ON_CPU_ONE_CONTEXT.

/// Each call that needs a context begins with this.
void use_context(const char* call);
bool has_context(int device);
/// Makes the calling thread a part of the rank that has its context on `device`, as if that rank
/// were a process. -1 undoes that.
void join_rank(int device);

// Device memory is host memory. Only pool allocations are inaccessible to other devices.

/// @param is_shared  other processes may map it
cudaError_t allocate(void** memory, std::size_t bytes, bool is_shared = false);
void release(void* memory);
/// Like memset(), but it frees the pages that it clears if other processes may map them.
void fill(void* memory, int value, std::size_t bytes);
/// Whether it lies in a block from cudaHostAlloc().
bool is_pinned(const void* memory);
/// Whether a kernel on `device` may touch it.
bool reaches(int device, const void* memory);

}  // namespace cuda_on_cpu
