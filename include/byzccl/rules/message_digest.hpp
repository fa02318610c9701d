// SPDX-License-Identifier: MIT
// The arithmetic of message digests, which csrc/integrity/digest.hpp defines, for host and device.

#pragma once

#include <byzccl/rules/bucketing.hpp>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

// -------------------------------------------------------------------------------------------------
// the field of 2^61 - 1 elements

inline constexpr std::uint64_t kFieldPrime = (std::uint64_t{1} << 61) - 1;

__extension__ typedef unsigned __int128 Wide;

/// Reduces a value below 2^123 modulo kFieldPrime.
BYZCCL_HD inline std::uint64_t field_reduce(Wide value) {
  const std::uint64_t sum =
      (static_cast<std::uint64_t>(value) & kFieldPrime) + static_cast<std::uint64_t>(value >> 61);
  const std::uint64_t folded = (sum & kFieldPrime) + (sum >> 61);
  return folded >= kFieldPrime ? folded - kFieldPrime : folded;
}

BYZCCL_HD inline std::uint64_t field_multiply(std::uint64_t a, std::uint64_t b) {
  return field_reduce(Wide{a} * b);
}

BYZCCL_HD inline std::uint64_t field_add(std::uint64_t a, std::uint64_t b) {
  const std::uint64_t sum = a + b;
  return sum >= kFieldPrime ? sum - kFieldPrime : sum;
}

BYZCCL_HD inline std::uint64_t field_power(std::uint64_t base, std::uint64_t exponent) {
  std::uint64_t power = 1;
  for (; exponent > 0; exponent >>= 1) {
    if ((exponent & 1) != 0) power = field_multiply(power, base);
    base = field_multiply(base, base);
  }
  return power;
}

// -------------------------------------------------------------------------------------------------
// keys

inline constexpr int kHashes = 2;        ///< hashes per digest
inline constexpr int kChunkSums = 4;     ///< sums per chunk, two for each hash
inline constexpr int kChunkWords = 128;  ///< 64-bit words per chunk
inline constexpr std::int64_t kChunkBytes = std::int64_t{8} * kChunkWords;
/// The last chunk is padded with zeros to a multiple of this many bytes.
inline constexpr std::int64_t kChunkStep = 64;

/// Output number `index`, counted from 0, of SplitMix64{seed}.
BYZCCL_HD inline std::uint64_t draw(std::uint64_t seed, std::uint64_t index) {
  SplitMix64 step{0};
  step.next();
  return SplitMix64{seed + index * step.state}.next();
}

/// The point at which the polynomial of a hash is evaluated.
BYZCCL_HD inline std::uint64_t digest_point(std::uint64_t seed, int hash) {
  return draw(seed, static_cast<std::uint64_t>(hash)) % kFieldPrime;
}

/// The key of a word in a sum of its chunk.
BYZCCL_HD inline std::uint64_t digest_key(std::uint64_t seed, int sum, int word) {
  return draw(seed, static_cast<std::uint64_t>(kHashes + sum * kChunkWords + word));  // NOLINT
}

/// The term of a word in a sum, modulo 2^64.
BYZCCL_HD inline std::uint64_t keyed_product(std::uint64_t word, std::uint64_t key) {
  const auto low = static_cast<std::uint32_t>(word) + static_cast<std::uint32_t>(key);
  const auto high = static_cast<std::uint32_t>(word >> 32) + static_cast<std::uint32_t>(key >> 32);
  return std::uint64_t{low} * high;
}

// -------------------------------------------------------------------------------------------------
// messages in device memory

struct MessageView {
  const void* data = nullptr;  ///< at an even address
  std::int64_t bytes = 0;      ///< even
  std::uint64_t seed = 0;      ///< the seed of its Digester
};

/// The polynomials of both hashes over only the chunk sums of a message. Threads may add their
/// terms in any order, each as two 32-bit halves.
struct ChunkHashes {
  std::uint64_t low[kHashes] = {};
  std::uint64_t high[kHashes] = {};

  std::uint64_t value(int hash) const { return field_reduce((Wide{high[hash]} << 32) + low[hash]); }
};

/// The number of chunks in a message.
BYZCCL_HD inline std::int64_t chunk_count(std::int64_t bytes) {
  return (bytes + kChunkBytes - 1) / kChunkBytes;
}

}  // namespace byzccl::rules
