// SPDX-License-Identifier: MIT
// y = W x over a block of columns, for one instruction set.

#if defined(BYZCCL_MIX_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_MIX_INL_H_
#undef BYZCCL_MIX_INL_H_
#else
#define BYZCCL_MIX_INL_H_
#endif

#include <algorithm>
#include <limits>

#include "csrc/device/cpu/elements-inl.h"
#include "csrc/device/cpu/mix.hpp"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

// The number of SIMD vectors of columns that are accumulated together in registers, so that their
// additions do not wait for each other.
inline constexpr std::size_t kSums = 4;

// The rows that are read side by side. A processor's prefetcher follows only so many streams.
inline constexpr std::size_t kStreams = 16;

/// Adds the rows [first, end) of the mix to the sums in y, over the columns [column, column +
/// count). `count` is at most kSums SIMD vectors, and exactly that if `whole` is set. The first
/// rows begin the sums, and the last complete them.
template <bool whole, class T>
HWY_INLINE void sum_vectors(const Mix& mix, std::size_t first, std::size_t end, std::int64_t column,
                            std::size_t count, Compute<T>* HWY_RESTRICT y) {
  using C = Compute<T>;
  const Lanes<C> tag;
  constexpr std::size_t kLanes = lane_count<C>();
  const std::size_t ahead = bytes_ahead(end - first) / sizeof(T);
  const bool plain = mix.divisor > 0 || mix.copies();
  Vector<C> sum[kSums];
  for (auto& vector : sum) vector = hn::Set(tag, C(-0.0));  // -0 is neutral, even for a term of -0
  for (std::size_t v = 0; v < kSums && first > 0 && (whole || v * kLanes < count); ++v) {
    sum[v] = hn::Load(tag, y + v * kLanes);
  }
  for (std::size_t k = first; k < end; ++k) {
    const T* row = static_cast<const T*>(mix.x[k]) + column;
    const auto weight = hn::Set(tag, static_cast<C>(mix.weights[k]));
    for (std::size_t v = 0; v < kSums; ++v) {
      const std::size_t at = v * kLanes;
      if (!whole && at >= count) break;
      if (at * sizeof(T) % kLineBytes == 0) fetch_ahead(row + at, ahead);
      const auto x =
          whole || at + kLanes <= count ? load(row + at) : load_first(row + at, count - at);
      sum[v] = plain ? hn::Add(sum[v], x) : fused_multiply_add<C>(weight, x, sum[v]);
    }
  }
  const auto divisor = hn::Set(tag, static_cast<C>(mix.divisor));
  const auto scale = hn::Set(tag, static_cast<C>(mix.scale));
  for (std::size_t v = 0; v < kSums; ++v) {
    if (!whole && v * kLanes >= count) break;
    if (end == mix.x.size() && mix.divisor > 1) sum[v] = hn::Div(sum[v], divisor);
    if (end == mix.x.size() && mix.scale != 1) sum[v] = hn::Mul(sum[v], scale);
    hn::Store(sum[v], tag, y + v * kLanes);
  }
}

/// Writes columns [column, column + columns) of the mix to y, which must be aligned and have room
/// for whole SIMD vectors. Up to kStreams inputs are read interleaved, which is faster than reading
/// them one after the other. The order of the additions does not depend on that.
template <class T>
void form_mix(const Mix& mix, std::int64_t column, std::size_t columns,
              Compute<T>* HWY_RESTRICT y) {
  using C = Compute<T>;
  const Lanes<C> tag;
  constexpr std::size_t kLanes = lane_count<C>();
  if (mix.x.empty()) {
    const auto value = hn::Set(tag, mix.absent ? std::numeric_limits<C>::infinity() : C(0));
    for (std::size_t at = 0; at < columns; at += kLanes) hn::Store(value, tag, y + at);
    return;
  }
  constexpr std::size_t kStep = kSums * kLanes;
  for (std::size_t first = 0; first < mix.x.size(); first += kStreams) {
    const std::size_t end = std::min(first + kStreams, mix.x.size());
    std::size_t at = 0;
    for (; at + kStep <= columns; at += kStep) {
      sum_vectors<true, T>(mix, first, end, column + static_cast<std::int64_t>(at), kStep, y + at);
    }
    if (at < columns) {
      sum_vectors<false, T>(mix, first, end, column + static_cast<std::int64_t>(at), columns - at,
                            y + at);
    }
  }
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
