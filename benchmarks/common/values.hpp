// SPDX-License-Identifier: MIT
// The benchmarks' input values, which host and device compute identically.

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/rules/team.hpp>
#include <cstdint>

namespace byzccl::bench {

/// Standardizes the sum of a hash's four bytes: mean 510, variance 4 (256^2 - 1) / 12 = 147.8^2.
BYZCCL_HD inline float nearly_normal(std::uint32_t at) {
  std::uint32_t z = at * 0x9e3779b9u;
  z = (z ^ (z >> 16)) * 0x21f0aaadu;
  z = (z ^ (z >> 15)) * 0x735a2d97u;
  z ^= z >> 15;
  const std::uint32_t sum = (z & 255) + (z >> 8 & 255) + (z >> 16 & 255) + (z >> 24);
  return (static_cast<float>(sum) - 510.0f) / 147.8f;
}

/// Returns element `column` of vector i. Every eighth vector is Byzantine: it is shifted by 3.
template <class T>
BYZCCL_HD T value_of(int i, std::int64_t column) {
  const std::uint32_t seed = static_cast<std::uint32_t>(i) * 0x2545f491u;
  const float shift = i % 8 == 7 ? 3.0f : 0.0f;
  const float value = nearly_normal(seed + static_cast<std::uint32_t>(column)) + shift;
  return narrow<T>(static_cast<Compute<T>>(value));
}

}  // namespace byzccl::bench
