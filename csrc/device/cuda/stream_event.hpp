// SPDX-License-Identifier: MIT
// The DeviceEvent of a CUDA device.

#pragma once

#include "csrc/device/cuda/owners.hpp"
#include "csrc/device/device.hpp"

namespace byzccl::cuda {

class StreamEvent : public DeviceEvent {
 public:
  /// Records the event after all work now on `stream`.
  explicit StreamEvent(cudaStream_t stream) { event_.record(stream); }
  bool reached() const override { return event_.reached(); }
  void wait() const override { event_.synchronize(); }
  /// Work enqueued on `stream` from now on comes after the event.
  void hold(cudaStream_t stream) const { event_.hold(stream); }

 private:
  Event event_;
};

}  // namespace byzccl::cuda
