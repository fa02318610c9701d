// SPDX-License-Identifier: MIT
// The allocator for device scratch memory, and the CUDA and NCCL versions of the build. The
// functions exist only in builds with CUDA; this header itself needs no CUDA.

#pragma once

#include <cstddef>
#include <memory>
#include <string>

struct CUstream_st;  // cudaStream_t is a pointer to it

namespace byzccl::cuda {

/// A stream-ordered allocator of device memory. Any thread may call it.
class Memory {
 public:
  virtual ~Memory() = default;
  /// Returns `bytes` >= 1 on the current device, which is the stream's: not null, aligned to 256
  /// bytes, usable by work enqueued on `stream` after this call. Throws if there is no memory left.
  virtual void* take(std::size_t bytes, CUstream_st* stream) = 0;
  /// Frees memory after all work enqueued on `stream` so far. `stream` is the stream that was
  /// passed to take(); any device may be current.
  virtual void give_back(void* memory, CUstream_st* stream) noexcept = 0;
};

/// Sets the allocator for scratch memory taken from now on; memory taken earlier returns to its own
/// allocator. Null, the initial value, means the library's own stream-ordered pool, which keeps up
/// to 1 GiB. Register your framework's caching allocator here, so that two caches do not compete.
void set_memory(std::shared_ptr<Memory> memory);

/// Loads every kernel on the current device, and returns their number. CUDA otherwise loads a
/// kernel at its first launch, which may wait for all running kernels. That deadlocks if the kernel
/// of another NCCL communicator is waiting for a rank that is in the same position.
/// @throws CudaError, for example if the build has no code for the device's architecture
std::size_t load_kernels();

/// The versions that this library was compiled with, and those that it finds at run time; 0 if
/// absent.
struct Build {
  int compiled_runtime = 0;   ///< CUDART_VERSION: 1000 major + 10 minor
  int runtime = 0;            ///< the runtime that was loaded, likewise
  int driver = 0;             ///< the newest CUDA that the driver supports; 0: no driver
  std::string architectures;  ///< the kernels' target architectures, such as "90" or "80,90"
  int compiled_nccl = 0;      ///< NCCL_VERSION_CODE, such as 22809 for 2.28.9; 0: no NCCL
  int nccl = 0;               ///< the NCCL that was loaded, likewise
};
/// Returns the versions. It needs no device and does not initialise CUDA, so you may fork
/// afterwards and use CUDA in the child.
Build build();

}  // namespace byzccl::cuda
