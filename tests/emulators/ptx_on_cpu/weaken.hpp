// SPDX-License-Identifier: MIT
// Removes one synchronization operation from a kernel, to check that the tests notice.

#pragma once

#include <array>
#include <cstddef>
#include <string>
#include <vector>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// barrier  a block barrier is removed
/// release  an atomic access does not release
/// acquire  an atomic access does not acquire; for a wait, none of its polls does
/// wait     the first poll of a wait always succeeds
inline constexpr std::array kChanges{"barrier", "release", "acquire", "wait"};

/// The instructions to which one of kChanges applies, in code order. nvcc splits a wait into a
/// first poll and a loop; the first poll represents both.
std::vector<std::size_t> places_of(const Kernel& kernel, const std::string& change);

/// The line that is printed on stderr when the weakened instruction at `place` runs.
std::string notice_of(const Kernel& kernel, std::size_t place);

/// @param change  for example "barrier 3", which removes the fourth barrier
/// @throws std::out_of_range if the kernel has too few such instructions
void weaken(Kernel& kernel, const std::string& change);

}  // namespace ptx_on_cpu
