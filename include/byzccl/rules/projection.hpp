// SPDX-License-Identifier: MIT
// The random vector r on which csrc/integrity/projector.hpp projects, for host and device.

#pragma once

#include <byzccl/rules/message_digest.hpp>
#include <byzccl/rules/team.hpp>
#include <cstdint>

namespace byzccl::rules {

/// Columns of r that share a key.
inline constexpr std::int64_t kProjectedBlock = 1024;
/// An odd multiplier, which permutes the 32-bit integers, so that no position repeats.
inline constexpr std::uint32_t kPlaceStep = 0x9e3779b9u;

/// The seed of the keys of vector `number`.
BYZCCL_HD inline std::uint64_t projection_seed(std::uint64_t seed, std::uint64_t number) {
  return draw(seed, 0) ^ number;
}

BYZCCL_HD inline std::uint32_t projection_key(std::uint64_t projection_seed, std::int64_t block) {
  return static_cast<std::uint32_t>(draw(projection_seed, static_cast<std::uint64_t>(block)) >> 32);
}

/// Returns 2^31 times the element of r at `column` of a block, by applying a hash finalizer to the
/// column and the key.
BYZCCL_HD inline std::int32_t projection_element(std::uint32_t key, std::uint32_t column) {
  std::uint32_t bits = (key + column) * kPlaceStep;
  bits = (bits ^ bits >> 16) * 0x7feb352du;
  bits = (bits ^ bits >> 15) * 0x846ca68bu;
  return static_cast<std::int32_t>(bits);
}

/// Columns of a vector on a device.
struct ProjectedView {
  const void* x = nullptr;
  std::int64_t columns = 0;
  std::uint64_t seed = 0;  ///< projection_seed()
};

}  // namespace byzccl::rules
