// SPDX-License-Identifier: MIT
// Polls the store, at a limited rate, for a failure that another rank has reported.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>

#include "csrc/faults/faults.hpp"
#include "csrc/faults/peer_errors.hpp"

namespace byzccl::collective {

class FailurePoller {
 public:
  explicit FailurePoller(std::chrono::milliseconds timeout)
      : pause_(poll_interval(timeout)), next_(Clock::now() + pause_) {}
  /// Does nothing if the last poll was less than poll_interval() ago.
  /// @throws PeerError if some rank has reported a failure
  void poll(Transport& transport) {
    if (Clock::now() < next_) return;
    if (somebody_failed(transport)) throw InterruptedError();
    pause();
  }
  /// Makes poll() do nothing for the next poll_interval().
  void pause() { next_ = Clock::now() + pause_; }

 private:
  const Clock::duration pause_;
  Deadline next_;
};

}  // namespace byzccl::collective
