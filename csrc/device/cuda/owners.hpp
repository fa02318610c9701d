// SPDX-License-Identifier: MIT
// RAII wrappers for resources of the CUDA runtime. None synchronizes unless its comment says so.

#pragma once

#include <cuda_runtime_api.h>

#include <cstddef>
#include <cstdint>
#include <memory>
#include <new>
#include <optional>
#include <vector>

namespace byzccl::cuda {

/// @throws CudaError with the call's name and the runtime's message, unless `error` is cudaSuccess
void check(cudaError_t error, const char* call);

/// The calling thread's current device.
int current_device();

/// Makes a device current on the calling thread for the lifetime of this object. It returns only to
/// a device that has a context, because cudaSetDevice() would create one, of about 500 MiB.
class DeviceScope {
 public:
  /// @throws CudaError
  explicit DeviceScope(int device);
  /// It leaves an error to the calls in the scope.
  DeviceScope(int device, std::nothrow_t) noexcept;
  ~DeviceScope();
  DeviceScope(const DeviceScope&) = delete;
  DeviceScope& operator=(const DeviceScope&) = delete;

 private:
  const int device_;
  int before_;
};

/// Puts the calling thread in relaxed capture mode for the lifetime of this object. Without it,
/// calls that synchronize, allocate or query a stream fail with error 900 while another thread
/// captures a CUDA graph, and they invalidate that capture.
///
/// Like nearly every call of CUDA, this creates a context on the thread's current device, which is
/// 0 in a new thread. So a new thread, a destructor and a thread-safe function must give `device`.
class BesideCaptures {
 public:
  BesideCaptures() noexcept { cudaThreadExchangeStreamCaptureMode(&mode_); }
  /// Makes that device current first.
  explicit BesideCaptures(int device) noexcept : scope_(std::in_place, device, std::nothrow) {
    cudaThreadExchangeStreamCaptureMode(&mode_);
  }
  ~BesideCaptures() { cudaThreadExchangeStreamCaptureMode(&mode_); }
  BesideCaptures(const BesideCaptures&) = delete;
  BesideCaptures& operator=(const BesideCaptures&) = delete;

 private:
  std::optional<DeviceScope> scope_;
  cudaStreamCaptureMode mode_ = cudaStreamCaptureModeRelaxed;
};

/// Waits on the host for all work that is on the stream now. @throws CudaError
void synchronize(cudaStream_t stream);

/// Identifies the capture that records the stream; 0 if there is none.
std::uint64_t capture_of(cudaStream_t stream);

/// Allocates stream-ordered memory on the current device. It is valid for all work enqueued after
/// this call. When the last owner releases it, it is freed after the work enqueued by then. Unless
/// set_memory() gave an allocator, it comes from the library's pool, which keeps up to 1 GiB of
/// freed memory. The result is at least 256-byte aligned and never null.
std::shared_ptr<void> allocate(std::size_t bytes, cudaStream_t stream);
/// Like allocate() for at least one byte, but it ignores a ScratchCache that is in use.
std::shared_ptr<void> allocate_uncached(std::size_t bytes, cudaStream_t stream);

/// Leaks `memory` on purpose, because a kernel that cannot be stopped may still use it.
void keep_forever(const std::vector<std::shared_ptr<void>>& memory);

/// Creates the current device's pool if it is needed and does not exist yet. A pool is accessible
/// to every device of the process that has a pool and peer access. Ranks that are threads on
/// several devices must therefore call this before any of them reads another's allocation.
void open_pool();

/// Owns a stream that does not synchronize with the default stream.
class Stream {
 public:
  /// The order in which the device schedules thread blocks. Ordinary streams are kLast.
  enum class Priority { kLast, kSecond, kFirst };
  explicit Stream(Priority priority = Priority::kLast);
  ~Stream();
  Stream(const Stream&) = delete;
  Stream& operator=(const Stream&) = delete;
  cudaStream_t get() const { return stream_; }

 private:
  const int device_ = current_device();
  cudaStream_t stream_ = nullptr;
};

/// A Stream that is never destroyed, but passed on to a later owner. An allocator may remember a
/// stream for longer than its memory is in use: torch's synchronizes it when it releases its cache,
/// and reuses cached blocks only on the same stream.
class PooledStream {
 public:
  /// Takes an idle stream of the current device from the pool, or creates one.
  explicit PooledStream(Stream::Priority priority);
  ~PooledStream();
  PooledStream(const PooledStream&) = delete;
  PooledStream& operator=(const PooledStream&) = delete;
  cudaStream_t get() const { return stream_->get(); }

 private:
  const int device_ = current_device();
  const Stream::Priority priority_;
  std::unique_ptr<Stream> stream_;
};

/// A point in the work of a stream of the current device.
class Event {
 public:
  Event();
  ~Event();
  Event(const Event&) = delete;
  Event& operator=(const Event&) = delete;
  void record(cudaStream_t stream);
  /// Work enqueued on `stream` from now on comes after the recorded point.
  void hold(cudaStream_t stream) const;
  bool reached() const;
  /// Waits on the host.
  void synchronize() const;
  cudaEvent_t get() const { return event_; }

 private:
  const int device_ = current_device();
  cudaEvent_t event_ = nullptr;
};

}  // namespace byzccl::cuda
