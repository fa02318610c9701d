// SPDX-License-Identifier: MIT
// Memory that messages are received into.

#pragma once

#include <cstddef>
#include <deque>
#include <memory>
#include <mutex>

#include "csrc/device/cuda/owners.hpp"

namespace byzccl::cuda {

/// Memory that is allocated in the order of one stream, `filled`, and last read by another, `read`.
/// If it were freed on `filled` at once, the next message could overwrite it before it is read. If
/// `filled` waited for the reader, messages would stall. It is therefore kept here until the reader
/// has finished with it. A host that runs ahead of the device would thus keep a buffer for each
/// call, so take() does make `filled` wait for all but the newest, and frees those.
class ReceiveBuffers {
 public:
  /// The streams are those of the current device.
  ReceiveBuffers(cudaStream_t filled, cudaStream_t read) : filled_(filled), read_(read) {}
  /// Waits for the reader.
  ~ReceiveBuffers();
  ReceiveBuffers(const ReceiveBuffers&) = delete;
  ReceiveBuffers& operator=(const ReceiveBuffers&) = delete;

  /// Allocates on the current device. `filled` may write to the memory at once.
  std::shared_ptr<void> take(std::size_t bytes);
  /// Takes back memory that take() allocated on `device`. All work that reads it must already be
  /// enqueued. Thread-safe.
  void retire(std::shared_ptr<void> memory, int device) noexcept;
  /// Frees the memory that the reader has finished with, and returns whether any other is waiting
  /// for that. Thread-safe.
  bool free_unused() noexcept;

 private:
  struct Retired {
    std::shared_ptr<void> memory;
    std::unique_ptr<Event> read;
  };

  const int device_ = current_device();
  const cudaStream_t filled_;
  const cudaStream_t read_;
  std::mutex mutex_;
  std::deque<Retired> retired_;  // in the order of the reader
};

}  // namespace byzccl::cuda
