// SPDX-License-Identifier: MIT
// Tears down NCCL communicators. The caller never waits for longer than a timeout.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>
#include <functional>
#include <memory>
#include <mutex>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"
#include "csrc/scheduler/scheduler.hpp"
#include "csrc/transport/nccl/result.hpp"

namespace byzccl::nccl {

/// Waits until NCCL has returned on all threads that end communicators, except for those that
/// graphs may hold. Returns whether that took less than `limit`. It runs when the process exits,
/// because NCCL must not be freeing its buffers while CUDA is unloaded.
bool await_endings(std::chrono::milliseconds limit) noexcept;

/// Aborts communicators and waits for their streams, on a separate thread. Both ncclCommAbort(),
/// even on a non-blocking communicator, and that wait block for as long as a kernel of another
/// communicator stalls the device. The caller therefore waits only for a limited time, while the
/// thread continues. The thread keeps the streams and the memory given to keep() alive until
/// nothing uses them, which is forever if the device never finishes.
class Ending : public std::enable_shared_from_this<Ending> {
 public:
  Ending(std::shared_ptr<cuda::StreamPair> streams, std::chrono::milliseconds patience)
      : streams_(std::move(streams)), patience_(patience) {}

  int device() const { return streams_->device(); }
  /// Keeps `memory` alive for the work on the streams. Call it before begin().
  void keep(std::shared_ptr<void> memory) { kept_.push_back(std::move(memory)); }
  /// Marks the streams as aborted and starts the teardown. Call it once. No call may be using
  /// `comms`, now or later.
  /// @param split  where NCCL writes the result of an unfinished split of comms[0], or null. That
  ///               communicator is aborted too.
  void begin(const std::vector<ncclComm_t>& comms,
             const std::shared_ptr<ncclComm_t>& split) noexcept;
  /// Destroys finalized communicators instead. It waits for 2 seconds at most.
  void destroy(const std::vector<ncclComm_t>& comms) noexcept;
  /// Returns when the teardown is over, or when `patience` has passed since begin(). Thread-safe.
  void wait() noexcept;
  /// Whether the device has released every buffer. Thread-safe.
  bool over() const noexcept;

 private:
  void end(const std::vector<ncclComm_t>& comms, const std::shared_ptr<ncclComm_t>& split) noexcept;
  void release(const std::vector<ncclComm_t>& comms, const std::function<void(ncclComm_t)>& call,
               std::chrono::milliseconds limit) noexcept;

  const std::shared_ptr<cuda::StreamPair> streams_;
  const std::chrono::milliseconds patience_;
  std::vector<std::shared_ptr<void>> kept_;
  mutable std::mutex mutex_;
  Condition changed_;
  Deadline deadline_{};
  bool over_ = false;
};

}  // namespace byzccl::nccl
