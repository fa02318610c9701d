// SPDX-License-Identifier: MIT
// Helpers for polling: exponential backoff and deadlines.

#pragma once

#include <algorithm>
#include <byzccl/pause.hpp>
#include <chrono>

namespace byzccl::torch {

/// The pauses between polls. They start short, to see an early change quickly, and then grow, to
/// limit the load on the server.
class Backoff {
 public:
  std::chrono::milliseconds next() {
    const std::chrono::milliseconds now = pause_;
    pause_ = std::min(kLongest, 2 * pause_);
    return now;
  }
  void sleep() { pause_for(next()); }

 private:
  static constexpr std::chrono::milliseconds kLongest{50};
  std::chrono::milliseconds pause_{1};
};

/// Returns now + `timeout`, capped at one year so that the clock cannot overflow.
inline Deadline deadline_after(std::chrono::milliseconds timeout) {
  constexpr std::chrono::hours kForever{24 * 365};
  return Clock::now() + std::min<std::chrono::milliseconds>(timeout, kForever);
}

}  // namespace byzccl::torch
