// SPDX-License-Identifier: MIT
// Polls the store, at a limited rate, for a failure that another rank has reported.

#pragma once

#include <byzccl/transport.hpp>
#include <chrono>

namespace byzccl::collective {

class FailurePoller {
 public:
  explicit FailurePoller(std::chrono::milliseconds timeout);
  /// Does nothing if the last poll was less than look_pause() ago.
  /// @throws PeerError if some rank has reported a failure
  void poll(Transport& transport);
  /// Makes poll() do nothing for the next look_pause().
  void pause();

 private:
  const Clock::duration pause_;
  Deadline next_;
};

}  // namespace byzccl::collective
