// SPDX-License-Identifier: MIT
// A pool of staging buffers for short host messages. Each has pinned memory and device memory.

#pragma once

#include <cstddef>
#include <map>
#include <memory>
#include <vector>

#include "csrc/device/cuda/stream_pair.hpp"

namespace byzccl::nccl {

class Staging {
 public:
  struct Place {
    std::shared_ptr<void> host;
    std::shared_ptr<void> device;
  };

  explicit Staging(std::shared_ptr<cuda::StreamPair> streams) : streams_(std::move(streams)) {}

  /// Returns a buffer for `bytes`. It reuses a returned one if possible, because pinning memory is
  /// slow and synchronizes with the device.
  Place take(std::size_t bytes);
  /// Returns a buffer from take(bytes) to the pool. No copy may still be using it.
  void give_back(std::size_t bytes, Place place);

 private:
  const std::shared_ptr<cuda::StreamPair> streams_;
  std::map<std::size_t, std::vector<Place>> free_;  // by capacity
};

}  // namespace byzccl::nccl
