// SPDX-License-Identifier: MIT
// How the bits of a distance depend on the number of rows that are measured with it.

#pragma once

#include <algorithm>
#include <array>

#include "csrc/device/device.hpp"

namespace byzccl {

/// Whether Device::pairwise_distances() gives two rows the same sum, bit for bit, among any number
/// of rows from `fewest` to `most`. The CPU always does. A GPU divides the columns among its
/// threads differently above certain numbers of rows, which tests/cuda/ring_memory_test.cpp checks.
inline bool sums_pairs_alike(const Device& device, int fewest, int most) {
  constexpr std::array kLastOfOrder{8, 14, 16, 32};
  return !device.enqueues() || std::ranges::none_of(kLastOfOrder, [&](int last) {
    return fewest <= last && last < most;
  });
}

}  // namespace byzccl
