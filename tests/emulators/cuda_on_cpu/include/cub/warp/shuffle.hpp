// SPDX-License-Identifier: MIT
// Exchanges values between the lanes of a warp, without shared memory.

#pragma once

#include <cuda_runtime.h>

#include <cstdint>
#include <cstring>

namespace cub {

/// Sets `other` to the value of the lane at this distance, one word at a time.
template <class T>
void shuffle_words(const T& own, int distance, T& other) {
  static_assert(sizeof own % sizeof(std::uint64_t) == 0);
  for (std::size_t at = 0; at < sizeof own; at += sizeof(std::uint64_t)) {
    std::uint64_t word;
    std::memcpy(&word, reinterpret_cast<const char*>(&own) + at, sizeof word);
    word = __shfl_xor_sync(~0u, word, distance);
    std::memcpy(reinterpret_cast<char*>(&other) + at, &word, sizeof word);
  }
}

}  // namespace cub
