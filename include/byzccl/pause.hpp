// SPDX-License-Identifier: MIT
// Sleeping on the library's clock.

#pragma once

#include <byzccl/clock.hpp>

namespace byzccl {

/// Sleeps until `time` has passed on Clock.
void pause_for(Clock::duration time);

}  // namespace byzccl
