// SPDX-License-Identifier: MIT
// Removes one synchronization operation from a kernel, to check that the tests notice.

#pragma once

#include <array>
#include <cstddef>
#include <string>
#include <vector>

#include "ptx_on_cpu/program.hpp"

namespace ptx_on_cpu {

/// barrier  the block does not meet there
/// release  an atomic access does not release
/// acquire  it does not acquire; of a wait, none of its looks does
/// wait     its first look says that the thing has come
inline constexpr std::array kChanges{"barrier", "release", "acquire", "wait"};

/// The instructions at which one of kChanges can be made, in the order of the code. nvcc splits a
/// wait into a first look and a loop; the first look stands for both.
std::vector<std::size_t> places_of(const Kernel& kernel, const std::string& change);

/// The line that is printed on stderr when the weakened instruction at `place` runs.
std::string notice_of(const Kernel& kernel, std::size_t place);

/// @param change  such as "barrier 3": the fourth of its places
/// @throws std::out_of_range if the kernel has fewer
void weaken(Kernel& kernel, const std::string& change);

}  // namespace ptx_on_cpu
