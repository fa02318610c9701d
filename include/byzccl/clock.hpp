// SPDX-License-Identifier: MIT
// The clock that all deadlines use.

#pragma once

#include <chrono>

namespace byzccl {

/// std::chrono::steady_clock. Only the simulation, which runs ranks as threads on virtual time,
/// replaces it.
struct Clock {
  using duration = std::chrono::steady_clock::duration;
  using rep = duration::rep;
  using period = duration::period;
  using time_point = std::chrono::steady_clock::time_point;
  static constexpr bool is_steady = true;
  static time_point now() noexcept;
};
using Deadline = Clock::time_point;

}  // namespace byzccl
