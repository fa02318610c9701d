// SPDX-License-Identifier: MIT
#include "csrc/faults/failure_poller.hpp"

#include "csrc/faults/faults.hpp"

namespace byzccl::collective {

FailurePoller::FailurePoller(std::chrono::milliseconds timeout)
    : pause_(look_pause(timeout)), next_(Clock::now() + pause_) {}

void FailurePoller::poll(Transport& transport) {
  if (Clock::now() < next_) return;
  if (somebody_failed(transport)) {
    throw PeerError(PeerError::kAny, true, "another rank has given up");
  }
  pause();
}

void FailurePoller::pause() { next_ = Clock::now() + pause_; }

}  // namespace byzccl::collective
