// SPDX-License-Identifier: MIT
// Keyed checksums (digests), with which a receiver detects messages corrupted by a link or by
// memory.

#pragma once

#include <array>
#include <byzccl/rules/message_digest.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::integrity {

struct Digest {
  std::uint64_t lanes[2] = {};

  friend bool operator==(const Digest&, const Digest&) = default;
};

/// A digest is two 61-bit hashes, each with its own keys derived from the seed. For each hash:
///
/// 1. A chunk of 128 64-bit words m is reduced to two sums modulo 2^64,
///    `sum((low(m[i]) + low(k[i])) (high(m[i]) + high(k[i])))`, each with different keys k. Here
///    low() and high() are the 32-bit halves, added modulo 2^32. This is NH from UMAC (Black et al.
///    1999).
/// 2. The message number, the halves of all sums and the byte count are the coefficients of a
///    polynomial over the field of 2^61 - 1 elements. The hash is its value at a secret point.
///
/// The last chunk is zero-padded to a multiple of 64 bytes. So a digest depends on every bit, on
/// its position and on the length. A corruption that is independent of the keys goes undetected
/// with a probability of about (bytes / 2^69)^2: 2^-90 for 16 MiB.
///
/// This is not a cryptographic hash: anyone who knows the seed can forge a message with a given
/// digest.
class Digester {
 public:
  explicit Digester(std::uint64_t seed);

  Digest operator()(std::uint64_t number, const void* data, std::size_t bytes) const;
  /// Completes the digest of a message whose chunks a device has hashed with this seed().
  Digest operator()(std::uint64_t number, std::size_t bytes,
                    const rules::ChunkHashes& chunks) const;
  std::uint64_t seed() const { return seed_; }

  static constexpr std::size_t kChunkWords = rules::kChunkWords;
  static constexpr std::size_t kSums = rules::kChunkSums;
  using Keys = std::array<std::array<std::uint64_t, kChunkWords>, kSums>;

 private:
  Digest end(Digest digest, std::size_t bytes) const;

  const std::uint64_t seed_;
  alignas(64) Keys keys_;
  std::array<std::array<std::uint64_t, 5>, 2> powers_;  // powers of each hash's point
};

}  // namespace byzccl::integrity
