// SPDX-License-Identifier: MIT
// The kernels use no streaming stores, which gain nothing measurable and evict the result before
// its next reader.

#include "csrc/device/cpu/weighted_sum.hpp"

#include <algorithm>
#include <cstring>

#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/device/cpu/weighted_sum.cpp"
#include <hwy/foreach_target.h>

#include "csrc/device/cpu/mix-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

// The columns per block. Their sums stay in the L1 cache while the rows are streamed.
inline constexpr std::int64_t kSumBlock = 1024;

/// The fast path for the weighted sum of one or two vectors, as in each hop of a ring. It writes
/// directly to `out`, bitwise identically to form_mix(). Returns the column after the last whole
/// SIMD vector.
template <std::size_t kRows, class T>
std::int64_t sum_few(const Mix& mix, std::int64_t first, std::int64_t end, T* out) {
  using C = Compute<T>;
  const Lanes<C> tag;
  constexpr auto kLanes = static_cast<std::int64_t>(lane_count<C>());
  const T* rows[kRows];
  Vector<C> weights[kRows];
  for (std::size_t k = 0; k < kRows; ++k) {
    rows[k] = static_cast<const T*>(mix.x[k]);
    weights[k] = hn::Set(tag, static_cast<C>(mix.weights[k]));
  }
  for (; first + kLanes <= end; first += kLanes) {
    Vector<C> sum = hn::Set(tag, C(-0.0));
    for (std::size_t k = 0; k < kRows; ++k) {
      fetch_ahead(rows[k] + first, bytes_ahead(kRows) / sizeof(T));
      sum = fused_multiply_add<C>(weights[k], load(rows[k] + first), sum);
    }
    store(sum, out + first);
  }
  return first;
}

void sum_columns(const Mix& mix, DType dtype, std::int64_t first, std::int64_t end, void* out) {
  with_dtype(dtype, [&]<class T>(Type<T>) HWY_ATTR {
    if (mix.divisor == 0 && mix.scale == 1) {
      if (mix.x.size() == 1) first = sum_few<1>(mix, first, end, static_cast<T*>(out));
      if (mix.x.size() == 2) first = sum_few<2>(mix, first, end, static_cast<T*>(out));
    }
    using C = Compute<T>;
    const Lanes<C> tag;
    constexpr std::size_t kLanes = lane_count<C>();
    alignas(64) C sums[kSumBlock];
    for (; first < end; first += kSumBlock) {
      const std::size_t columns = static_cast<std::size_t>(std::min(kSumBlock, end - first));
      form_mix<T>(mix, first, columns, sums);
      T* to = static_cast<T*>(out) + first;
      std::size_t at = 0;
      for (; at + kLanes <= columns; at += kLanes) store(hn::Load(tag, sums + at), to + at);
      if (at < columns) store_first(hn::Load(tag, sums + at), to + at, columns - at);
    }
  });
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace byzccl::cpu {
namespace {

HWY_EXPORT(sum_columns);

// Columns that a thread takes at a time: a multiple of every block.
constexpr std::int64_t kItemColumns = 16384;

}  // namespace

void weighted_sum(const Mix& mix, std::int64_t columns, DType dtype, void* out) {
  const std::int64_t items = (columns + kItemColumns - 1) / kItemColumns;
  const std::int64_t elements = columns * static_cast<std::int64_t>(mix.x.size());
  parallel(items, elements, [&](std::int64_t item) {
    const std::int64_t first = item * kItemColumns;
    const std::int64_t end = std::min(first + kItemColumns, columns);
    const std::size_t size = size_of(dtype);
    char* const to = static_cast<char*>(out) + first * size;
    const std::size_t bytes = static_cast<std::size_t>(end - first) * size;
    if (mix.x.empty()) {
      std::memset(to, 0, bytes);
    } else if (mix.copies()) {
      std::memmove(to, static_cast<const char*>(mix.x[0]) + first * size, bytes);
    } else {
      HWY_DYNAMIC_DISPATCH(sum_columns)(mix, dtype, first, end, out);
    }
  });
}

}  // namespace byzccl::cpu

#endif  // HWY_ONCE
