// SPDX-License-Identifier: MIT
#include "csrc/device/cuda/receive_buffers.hpp"

#include <exception>
#include <utility>

namespace byzccl::cuda {

ReceiveBuffers::~ReceiveBuffers() {
  const BesideCaptures beside(device_);
  if (!retired_.empty()) cudaStreamSynchronize(read_);
}

std::shared_ptr<void> ReceiveBuffers::take(std::size_t bytes) {
  free_unused();
  {
    const std::lock_guard lock(mutex_);
    for (; retired_.size() > 1; retired_.pop_front()) retired_.front().read->hold(filled_);
  }
  return allocate(bytes, filled_);
}

bool ReceiveBuffers::free_unused() noexcept {
  try {
    const std::lock_guard lock(mutex_);
    while (!retired_.empty() && retired_.front().read->reached()) retired_.pop_front();
    return !retired_.empty();
  } catch (const std::exception&) {  // The device has failed, which is reported elsewhere.
    return false;
  }
}

void ReceiveBuffers::retire(std::shared_ptr<void> memory, int device) noexcept {
  try {
    const DeviceScope scope(device);
    auto read = std::make_unique<Event>();
    const std::lock_guard lock(mutex_);
    read->record(read_);
    retired_.push_back({memory, std::move(read)});  // copied, so that it survives an exception
  } catch (const std::exception&) {
    const BesideCaptures beside(device_);
    cudaStreamSynchronize(read_);  // no event: the device has failed, which is reported elsewhere
  }
}

}  // namespace byzccl::cuda
