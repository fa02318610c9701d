// SPDX-License-Identifier: MIT
#include "csrc/integrity/digest.hpp"

#include <algorithm>
#include <cstring>

#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/integrity/digest.cpp"
#include <hwy/cache_control.h>
#include <hwy/foreach_target.h>
#include <hwy/highway.h>

HWY_BEFORE_NAMESPACE();
namespace byzccl::integrity::HWY_NAMESPACE {

namespace hn = hwy::HWY_NAMESPACE;

/// Prefetches 2 KiB ahead, even past the end of the message. Without it the processor does not
/// overlap loads with computation.
inline void prefetch(const std::uint8_t* from) {
  hwy::Prefetch(reinterpret_cast<const void*>(reinterpret_cast<std::uintptr_t>(from) + 2048));
}

/// Computes the sums over `words` words, which is a multiple of 8 and at most one chunk.
void sum_chunk(const std::byte* data, std::size_t words, const Digester::Keys& keys,
               std::uint64_t* sums) {
#if HWY_TARGET == HWY_SCALAR
  for (std::size_t k = 0; k < keys.size(); ++k) {
    sums[k] = 0;
    for (std::size_t at = 0; at < words; ++at) {
      std::uint64_t word;
      std::memcpy(&word, data + at * sizeof word, sizeof word);
      sums[k] += rules::keyed_product(word, keys[k][at]);
    }
  }
#else
  const hn::ScalableTag<std::uint64_t> whole;
  const hn::Repartition<std::uint32_t, decltype(whole)> halves;
  const hn::Repartition<std::uint8_t, decltype(whole)> bytes;
  const auto product = [&](auto message, const std::uint64_t* key) HWY_ATTR {
    const auto mixed = hn::Add(message, hn::BitCast(halves, hn::Load(whole, key)));
    const auto high = hn::ShiftRight<32>(hn::BitCast(whole, mixed));
    return hn::MulEven(mixed, hn::BitCast(halves, high));
  };
  auto first = hn::Zero(whole);
  auto second = hn::Zero(whole);
  auto third = hn::Zero(whole);
  auto fourth = hn::Zero(whole);
  for (std::size_t at = 0; at < words; at += hn::Lanes(whole)) {
    const auto* const from = reinterpret_cast<const std::uint8_t*>(data) + at * sizeof(*sums);
    prefetch(from);
    const auto message = hn::BitCast(halves, hn::LoadU(bytes, from));
    first = hn::Add(first, product(message, &keys[0][at]));
    second = hn::Add(second, product(message, &keys[1][at]));
    third = hn::Add(third, product(message, &keys[2][at]));
    fourth = hn::Add(fourth, product(message, &keys[3][at]));
  }
  sums[0] = hn::GetLane(hn::SumOfLanes(whole, first));
  sums[1] = hn::GetLane(hn::SumOfLanes(whole, second));
  sums[2] = hn::GetLane(hn::SumOfLanes(whole, third));
  sums[3] = hn::GetLane(hn::SumOfLanes(whole, fourth));
#endif
}

}  // namespace byzccl::integrity::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace byzccl::integrity {
namespace {

HWY_EXPORT(sum_chunk);

using rules::field_reduce;
using rules::Wide;

constexpr std::uint64_t kPrime = rules::kFieldPrime;
constexpr std::uint64_t kHalf = 0xffffffff;
constexpr std::size_t kWord = sizeof(std::uint64_t);
constexpr std::size_t kChunkBytes = Digester::kChunkWords * kWord;
constexpr std::size_t kStep = 64;  ///< a chunk is padded to a multiple of this many bytes

}  // namespace

Digester::Digester(std::uint64_t seed) : seed_(seed) {
  for (int hash = 0; hash < rules::kHashes; ++hash) {
    auto& powers = powers_[static_cast<std::size_t>(hash)];
    powers = {1, rules::digest_point(seed, hash)};
    for (std::size_t k = 2; k < powers.size(); ++k) {
      powers[k] = rules::field_multiply(powers[k - 1], powers[1]);
    }
  }
  for (int sum = 0; sum < rules::kChunkSums; ++sum) {
    for (int word = 0; word < rules::kChunkWords; ++word) {
      keys_[static_cast<std::size_t>(sum)][static_cast<std::size_t>(word)] =
          rules::digest_key(seed, sum, word);
    }
  }
}

Digest Digester::operator()(std::uint64_t number, const void* data, std::size_t bytes) const {
  const auto* next = static_cast<const std::byte*>(data);
  Digest digest{{number % kPrime, number % kPrime}};
  const auto take = [&](const std::byte* chunk, std::size_t words) {
    std::uint64_t sums[kSums];
    HWY_DYNAMIC_DISPATCH(sum_chunk)(chunk, words, keys_, sums);
    for (std::size_t hash = 0; hash < 2; ++hash) {
      const auto& powers = powers_[hash];
      const std::uint64_t* const own = sums + 2 * hash;
      digest.lanes[hash] = field_reduce(
          Wide{digest.lanes[hash]} * powers[4] + Wide{own[0] >> 32} * powers[3] +
          Wide{own[0] & kHalf} * powers[2] + Wide{own[1] >> 32} * powers[1] + (own[1] & kHalf));
    }
  };
  std::size_t left = bytes;
  for (; left >= kChunkBytes; left -= kChunkBytes, next += kChunkBytes) take(next, kChunkWords);
  if (left > 0) {
    std::byte last[kChunkBytes];
    const std::size_t filled = (left + kStep - 1) / kStep * kStep;
    std::memcpy(last, next, left);
    std::fill(last + left, last + filled, std::byte{0});
    take(last, filled / kWord);
  }
  return end(digest, bytes);
}

Digest Digester::operator()(std::uint64_t number, std::size_t bytes,
                            const rules::ChunkHashes& chunks) const {
  const auto words =
      static_cast<std::uint64_t>(rules::kChunkSums) *
      static_cast<std::uint64_t>(rules::chunk_count(static_cast<std::int64_t>(bytes)));
  Digest digest;
  for (int hash = 0; hash < rules::kHashes; ++hash) {
    const std::uint64_t point = powers_[static_cast<std::size_t>(hash)][1];
    digest.lanes[hash] =
        rules::field_add(rules::field_multiply(number % kPrime, rules::field_power(point, words)),
                         chunks.value(hash));
  }
  return end(digest, bytes);
}

/// The count of bytes is the last coefficient.
Digest Digester::end(Digest digest, std::size_t bytes) const {
  for (std::size_t hash = 0; hash < 2; ++hash) {
    const auto& powers = powers_[hash];
    digest.lanes[hash] =
        field_reduce(Wide{digest.lanes[hash]} * powers[2] + Wide{bytes % kPrime} * powers[1]);
  }
  return digest;
}

}  // namespace byzccl::integrity

#endif  // HWY_ONCE
