// SPDX-License-Identifier: MIT
// Sorts columns with SIMD sorting networks, one column per lane, for one instruction set.

#if defined(BYZCCL_SORT_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_SORT_INL_H_
#undef BYZCCL_SORT_INL_H_
#else
#define BYZCCL_SORT_INL_H_
#endif

#include <algorithm>
#include <array>
#include <byzccl/rules/sorting_network.hpp>
#include <cstdint>
#include <span>
#include <utility>

#include "csrc/device/cpu/column_job.hpp"
#include "csrc/device/cpu/column_keys-inl.h"

// HWY_INLINE for a lambda.
#define BYZCCL_INLINED HWY_ATTR __attribute__((always_inline))

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

template <class K>
HWY_INLINE void exchange(Vector<K>& low, Vector<K>& high) {
  const Vector<K> smaller = hn::Min(low, high);
  high = hn::Max(low, high);
  low = smaller;
}

/// One SIMD vector of columns from each of `count` rows: keys of type K, from element `column` on.
template <class K>
struct RowVectors {
  const void* const* x;
  int count;
  std::int64_t column;
  std::int64_t end;  ///< the column after the last one that will be sorted
  K beyond;          ///< the padding key for positions from `count` on

  const K* at(int i) const { return static_cast<const K*>(x[i]) + column; }
  HWY_INLINE Vector<K> keys(int i, Vector<K>& seen) const {
    return i < count ? load_keys(at(i), seen) : hn::Set(Lanes<K>(), beyond);
  }
};

// The most values that are sorted in one piece of unrolled code.
inline constexpr int kMaxAtOnce = 16;

/// The comparators of the network for m values. Above kMaxAtOnce, these are only the ones that
/// merge the even positions with the odd ones. The others form two networks for m / 2 values.
template <int m>
inline constexpr auto kStage = [] {
  if constexpr (m <= kMaxAtOnce) {
    return rules::kNetwork<m>;
  } else {
    std::array<rules::Comparator, rules::network_size(m) - 2 * rules::network_size(m / 2)> merge{};
    std::ranges::copy_if(rules::kLocalNetwork<m>, merge.begin(),
                         [](rules::Comparator c) { return (c.high - c.low) % 2 == 1; });
    return merge;
  }
}();

/// Whether one of the comparators [from, to) of a stage touches a position.
template <int m>
constexpr bool touches(std::size_t from, std::size_t to, int place) {
  return std::any_of(kStage<m>.begin() + from, kStage<m>.begin() + to,
                     [&](rules::Comparator c) { return c.low == place || c.high == place; });
}

/// Runs comparator k of a stage on the positions first + i * (n / m) of keys [n, lanes]. A position
/// is loaded when it is first needed, from the rows in the first stage, and stored after its last
/// use. fetch(r) must be inlined, or gcc removes it. It is called for each r < kRequests at even
/// intervals, because a burst of prefetches would stall the sort until most had completed.
template <int n, int m, std::size_t kRequests, std::size_t k, class K, class Fetch>
HWY_INLINE void sort_step(const RowVectors<K>& rows, int first, Vector<K> (&v)[m], Vector<K>& seen,
                          K* HWY_RESTRICT keys, const Fetch& fetch) {
  constexpr rules::Comparator c = kStage<m>[k];
  constexpr std::size_t kApart = n / m * lane_count<K>();
  K* const own = keys + first * lane_count<K>();
  const auto get = [&](int i, Vector<K>& sum) BYZCCL_INLINED {
    if constexpr (m > kMaxAtOnce) return hn::Load(Lanes<K>(), own + i * kApart);
    const int row = first + i * (n / m);
    const bool may_be_padding = (i + 1) * (n / m) > smaller_network(n) + 1;
    if (may_be_padding && HWY_UNLIKELY(row >= rows.count)) return hn::Set(Lanes<K>(), rows.beyond);
    if constexpr (n > m) fetch_ahead(rows.at(row), kLineBytes / sizeof(K));  // from the L2 cache
    return load_keys(rows.at(row), sum);
  };
  const auto put = [&](int i) BYZCCL_INLINED { hn::Store(v[i], Lanes<K>(), own + i * kApart); };
  constexpr bool kNewLow = !touches<m>(0, k, c.low), kNewHigh = !touches<m>(0, k, c.high);
  if constexpr (kNewLow || kNewHigh) {
    // Adding pairs halves the chain of additions to `seen`. The compiler omits additions of -0.
    auto pair = hn::Set(Lanes<K>(), static_cast<K>(-0.0));
    if constexpr (kNewLow) v[c.low] = get(c.low, pair);
    if constexpr (kNewHigh) v[c.high] = get(c.high, pair);
    seen = hn::Add(seen, pair);
  }
  constexpr std::size_t kSize = kStage<m>.size(), request = k * kRequests / kSize;
  if constexpr (request != (k + 1) * kRequests / kSize) fetch(request);
  exchange<K>(v[c.low], v[c.high]);
  if constexpr (!touches<m>(k + 1, kSize, c.low)) put(c.low);
  if constexpr (!touches<m>(k + 1, kSize, c.high)) put(c.high);
}

/// Runs all comparators of a stage. Returns `seen` of load_keys(). The code is unrolled, because
/// the compiler turns a loop into a copy through memory.
template <int n, int m, std::size_t kRequests, class K, class Fetch>
HWY_INLINE Vector<K> sort_stage(const RowVectors<K> rows, int first, K* keys, const Fetch& fetch) {
  return [&]<std::size_t... Ks>(std::index_sequence<Ks...>) BYZCCL_INLINED {
    Vector<K> v[m];
    auto seen = hn::Zero(Lanes<K>());
    (sort_step<n, m, kRequests, Ks>(rows, first, v, seen, keys, fetch), ...);
    return seen;
  }(std::make_index_sequence<kStage<m>.size()>());
}

/// Sorts the rows in registers and writes them to keys [n, lanes]; n <= kMaxAtOnce is the smallest
/// of kNetworkSizes that holds them. Returns `seen` of load_keys(). If a cache line holds several
/// SIMD vectors, the rows take turns to prefetch.
template <int n, class K>
HWY_INLINE Vector<K> sort_fixed(const RowVectors<K> rows, K* keys) {
  constexpr std::size_t kTurns = kLineBytes / sizeof(Vector<K>);
  const std::size_t turn = static_cast<std::size_t>(rows.column) / lane_count<K>() % kTurns;
  const auto fetch = [&](std::size_t request) BYZCCL_INLINED {
    int row = static_cast<int>(request * kTurns + turn);
    if ((request + 1) * kTurns > smaller_network(n)) row = std::min(row, rows.count - 1);
    fetch_ahead(rows.at(row), bytes_ahead(n) / sizeof(K));
  };
  return sort_stage<n, n, (n + kTurns - 1) / kTurns>(rows, 0, keys, fetch);
}

/// Like sort_fixed(), but not inlined, so it is compiled once per key type.
template <int n, class K>
HWY_NOINLINE Vector<K> sort_apart(const RowVectors<K>& rows, K* keys) {
  return sort_fixed<n>(rows, keys);
}

// The rows that a sort in stages prefetches side by side.
inline constexpr std::size_t kRowsAhead = 4;

/// Runs the stages up to the one for m of n values. Meanwhile, it prefetches its share of n SIMD
/// vectors from the addresses `ahead`, which it advances.
template <int n, int m, class K>
HWY_INLINE Vector<K> sort_stages(const RowVectors<K>& rows, std::uintptr_t (&ahead)[kRowsAhead],
                                 K* keys) {
  auto seen = hn::Zero(Lanes<K>());
  if constexpr (m > kMaxAtOnce) seen = sort_stages<n, m / 2>(rows, ahead, keys);
  constexpr std::size_t kBytes =
      n * sizeof(Vector<K>) / kRowsAhead * kStage<m>.size() / rules::network_size(n) + 1;
  constexpr std::size_t kRequests = (kBytes + kLineBytes - 1) / kLineBytes * kRowsAhead;
  const auto fetch = [&](std::size_t request) BYZCCL_INLINED {
    fetch_to_l2(ahead[request % kRowsAhead] + request / kRowsAhead * kLineBytes);
  };
  for (int first = 0; first < n / m; ++first) {
    if constexpr (n > m) asm("" : "+r"(first));  // The compiler must not unroll this loop.
    const auto part = sort_stage<n, m, kRequests>(rows, first, keys, fetch);
    if constexpr (m <= kMaxAtOnce) seen = hn::Add(seen, part);
    for (std::uintptr_t& address : ahead) address += kBytes;
  }
  return seen;
}

/// Like sort_fixed(), for n > kMaxAtOnce. The network runs in stages, whose loops fit in the cache
/// of decoded instructions. A processor's prefetcher cannot follow so many rows, so the next block
/// is prefetched kRowsAhead rows at a time. Blocks are short, so that two stay in the L2 cache.
template <int n, class K>
HWY_NOINLINE Vector<K> sort_in_stages(const RowVectors<K>& rows, K* keys) {
  constexpr std::size_t kBlock = n / kRowsAhead * kLineBytes;  // bytes per row
  const std::size_t byte = static_cast<std::size_t>(rows.column) * sizeof(K);
  const std::size_t next = (byte / kBlock + 1) * kBlock + byte % kLineBytes * (n / kRowsAhead);
  const auto first_row = static_cast<int>(byte % kBlock / kLineBytes * kRowsAhead);
  const std::size_t end = static_cast<std::size_t>(rows.end) * sizeof(K);
  fetch_pages(rows.x, rows.count, byte + kBlock, end);
  std::uintptr_t ahead[kRowsAhead];
  for (std::size_t i = 0; i < kRowsAhead; ++i) {
    const int row = first_row + static_cast<int>(i);
    const bool is_needed = row < rows.count && next < end;
    ahead[i] = is_needed ? reinterpret_cast<std::uintptr_t>(rows.x[row]) + next
                         : reinterpret_cast<std::uintptr_t>(keys);
  }
  return sort_stages<n, n>(rows, ahead, keys);
}

/// Like sort_fixed(), but sorts `size` positions in memory with a list of comparators.
template <class K>
Vector<K> sort_listed(const RowVectors<K>& rows, int size, std::span<const WideComparator> network,
                      K* keys) {
  const Lanes<K> tag;
  constexpr std::size_t kLanes = lane_count<K>();
  const std::size_t ahead = bytes_ahead(static_cast<std::size_t>(size)) / sizeof(K);
  auto seen = hn::Zero(tag);
  for (int i = 0; i < size; ++i) {
    if (i < rows.count) fetch_ahead(rows.at(i), ahead);
    hn::Store(rows.keys(i, seen), tag, keys + i * kLanes);
  }
  for (const WideComparator c : network) {
    auto low = hn::Load(tag, keys + c.low * kLanes);
    auto high = hn::Load(tag, keys + c.high * kLanes);
    exchange<K>(low, high);
    hn::Store(low, tag, keys + c.low * kLanes);
    hn::Store(high, tag, keys + c.high * kLanes);
  }
  return seen;
}

// The largest network whose sort is inlined into the window code, and the largest that is unrolled
// at all. Each takes seconds to compile for every instruction set.
// ASan turns each comparator into a kilobyte of code. Under ASan only the smallest network is
// inlined, those of 8 and 16 are compiled once per key type, and larger ones run from the list.
#ifdef __SANITIZE_ADDRESS__
inline constexpr int kMaxInlined = 4;
template <class K>
inline constexpr int kLargestFixed = 16;
#else
inline constexpr int kMaxInlined = 16;
template <class K>
inline constexpr int kLargestFixed = HWY_MAX_BYTES >= 32 && sizeof(K) <= 4 ? 64 : 16;
#endif

/// Sorts for size > kMaxInlined, which is one of kNetworkSizes or larger than all of them.
/// `network` must be given for sizes above 16.
template <class K>
HWY_INLINE Vector<K> sort_rows(const RowVectors<K>& rows, int size,
                               std::span<const WideComparator> network, K* keys) {
  if constexpr (kMaxInlined < 16) {
    if (size == 8) return sort_apart<8>(rows, keys);
    if (size == 16) return sort_apart<16>(rows, keys);
  }
  if constexpr (kLargestFixed<K> == 64) {
    if (size == 24) return sort_in_stages<24>(rows, keys);
    if (size == 32) return sort_in_stages<32>(rows, keys);
    if (size == 48) return sort_in_stages<48>(rows, keys);
    if (size == 64) return sort_in_stages<64>(rows, keys);
  }
  return sort_listed(rows, size, network, keys);
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
