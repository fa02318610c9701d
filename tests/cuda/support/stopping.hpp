// SPDX-License-Identifier: MIT
// A rank that stops in the middle of a reduction over NCCL.

#pragma once

#include <atomic>
#include <chrono>
#include <stdexcept>
#include <string>
#include <thread>

#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::test {

// The timeout of the other ranks, and the rule that they use.
inline constexpr std::chrono::milliseconds kStopTimeout{kTsan ? 5000 : kAsan ? 1800 : 600};
inline const std::string kStopRule = kTsan ? "median" : "geometric_median";
// The time within which everything must finish, even on a busy machine.
inline constexpr std::chrono::milliseconds kStopPatience{30'000};

/// Stops a rank before one of its payload batches, until it is released.
struct Stop {
  Script before_batch(int batch) {
    return {.before_batch = [this, batch]() mutable {
      if (batch-- != 0) return;
      stopped = true;
      while (!released) std::this_thread::sleep_for(std::chrono::milliseconds(5));
    }};
  }

  std::atomic<bool> stopped{false};
  std::atomic<bool> released{false};
};

/// Returns the script of a rank that runs out of memory before one of its payload batches.
inline Script fail_before_batch(int batch) {
  return {.before_batch = [batch]() mutable {
    if (batch-- == 0) throw std::runtime_error("out of memory");
  }};
}

}  // namespace byzccl::test
