// SPDX-License-Identifier: MIT
// The checksum (digest) by which ranks compare a vector that should be identical on all of them.

#pragma once

#include <byzccl/rules/bucketing.hpp>
#include <byzccl/rules/team.hpp>
#include <cstdint>

namespace byzccl::rules {

/// The sums of one pass over a vector. Both are integer sums, so threads may add parts of the
/// vector in any order.
struct DigestSums {
  std::uint64_t words = 0;  ///< sum of digest_term() over all words, modulo 2^64
  std::uint64_t odd = 0;    ///< elements that are not finite
};

/// Words are hashed in pairs of 16 bytes. The last pair is padded with zeros.
inline constexpr int kDigestWords = 2;

/// The term of `word`, the 8 bytes at byte offset 8 `index` of the vector, in native byte order.
BYZCCL_HD inline std::uint64_t digest_term(std::uint64_t word, std::uint64_t index) {
  return SplitMix64{word ^ index * 0x9e3779b97f4a7c15u}.next();
}

/// The digest of a vector of `columns` elements; never 0.
BYZCCL_HD inline std::uint64_t digest_value(const DigestSums& sums, std::int64_t columns) {
  const std::uint64_t value = SplitMix64{sums.words ^ static_cast<std::uint64_t>(columns)}.next();
  return value == 0 ? 1 : value;
}

}  // namespace byzccl::rules
