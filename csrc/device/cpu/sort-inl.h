// SPDX-License-Identifier: MIT
// Sorts columns in vectors, a column a lane, for one instruction set.

#if defined(BYZCCL_SORT_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_SORT_INL_H_
#undef BYZCCL_SORT_INL_H_
#else
#define BYZCCL_SORT_INL_H_
#endif

#include <algorithm>
#include <array>
#include <byzccl/rules/sorting_network.hpp>
#include <span>
#include <utility>

#include "csrc/device/cpu/column_job.hpp"
#include "csrc/device/cpu/column_keys-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

template <class K>
HWY_INLINE void exchange(Vector<K>& low, Vector<K>& high) {
  const Vector<K> smaller = hn::Min(low, high);
  high = hn::Max(low, high);
  low = smaller;
}

/// A vector of columns of `count` rows: the keys of type K from element `column` on.
template <class K>
struct RowVectors {
  const void* const* x;
  int count;
  std::int64_t column;
  K beyond;  ///< the key of the places above `count`

  const K* at(int i) const { return static_cast<const K*>(x[i]) + column; }
  HWY_INLINE Vector<K> keys(int i, Vector<K>& seen) const {
    return i < count ? load_keys(at(i), seen) : hn::Set(Lanes<K>(), beyond);
  }
};

template <int n>
constexpr const auto& network_of() {
  if constexpr (n > kRegisters) return rules::kLocalNetwork<n>;
  return rules::kNetwork<n>;
}

/// For each place the first comparator that touches it.
template <int n>
inline constexpr auto kFirstUse = [] {
  std::array<std::size_t, n> first{};
  for (std::size_t k = network_of<n>().size(); k-- > 0;) {
    first[network_of<n>()[k].low] = first[network_of<n>()[k].high] = k;
  }
  return first;
}();

/// Comparator k of the network. Rows are loaded where they are first needed, and memory is asked
/// for later columns at even intervals: a burst of requests would stop the sort until most have
/// been answered. Where a cache line has several vectors, the rows take turns to ask for one.
template <int n, std::size_t k, class K>
HWY_INLINE void sort_step(const RowVectors<K>& rows, Vector<K> (&v)[n], Vector<K>& seen) {
  constexpr rules::Comparator c = network_of<n>()[k];
  if constexpr (kFirstUse<n>[c.low] == k) v[c.low] = rows.keys(c.low, seen);
  if constexpr (kFirstUse<n>[c.high] == k) v[c.high] = rows.keys(c.high, seen);
  constexpr std::size_t kTurns = kLineBytes / sizeof(Vector<K>);
  constexpr std::size_t kRequests = (n + kTurns - 1) / kTurns;
  constexpr std::size_t request = k * kRequests / network_of<n>().size();
  if constexpr (request != (k + 1) * kRequests / network_of<n>().size()) {
    const std::size_t turn = static_cast<std::size_t>(rows.column) / lane_count<K>() % kTurns;
    int row = static_cast<int>(request * kTurns + turn);
    if constexpr ((request + 1) * kTurns > smaller_network(n)) row = std::min(row, rows.count - 1);
    // Two lines of a long sort take longer than memory does.
    constexpr std::size_t kAhead = n > 16 ? 2 * kLineBytes : bytes_ahead(n);
    fetch_ahead(rows.at(row), kAhead / sizeof(K));
  }
  exchange<K>(v[c.low], v[c.high]);
}

template <int n, class K, std::size_t... Ks, std::size_t... Is>
HWY_INLINE Vector<K> sort_fixed(const RowVectors<K> rows, K* HWY_RESTRICT keys,
                                std::index_sequence<Ks...>, std::index_sequence<Is...>) {
  if (rows.count <= smaller_network(n)) __builtin_unreachable();
  Vector<K> v[n];
  auto seen = hn::Zero(Lanes<K>());
  (sort_step<n, Ks>(rows, v, seen), ...);
  (hn::Store(v[Is], Lanes<K>(), keys + Is * lane_count<K>()), ...);
  return seen;
}

/// keys [n, lanes] = the rows, sorted in registers; n is the least of kNetworkSizes that takes
/// them. Returns `seen` of load_keys(). Written out: of a loop the compiler makes a copy through
/// memory.
template <int n, class K>
HWY_INLINE Vector<K> sort_fixed(const RowVectors<K>& rows, K* keys) {
  return sort_fixed<n>(rows, keys, std::make_index_sequence<network_of<n>().size()>(),
                       std::make_index_sequence<n>());
}

/// The same, compiled once for a type of keys.
template <int n, class K>
HWY_NOINLINE Vector<K> sort_apart(const RowVectors<K>& rows, K* keys) {
  return sort_fixed<n>(rows, keys);
}

/// The same for `size` places, in memory, by a list of comparators.
template <class K>
Vector<K> sort_listed(const RowVectors<K>& rows, int size,
                      std::span<const rules::Comparator> network, K* keys) {
  const Lanes<K> tag;
  constexpr std::size_t kLanes = lane_count<K>();
  const std::size_t ahead = bytes_ahead(static_cast<std::size_t>(size)) / sizeof(K);
  auto seen = hn::Zero(tag);
  for (int i = 0; i < size; ++i) {
    if (i < rows.count) fetch_ahead(rows.at(i), ahead);
    hn::Store(rows.keys(i, seen), tag, keys + i * kLanes);
  }
  for (const rules::Comparator c : network) {
    auto low = hn::Load(tag, keys + c.low * kLanes);
    auto high = hn::Load(tag, keys + c.high * kLanes);
    exchange<K>(low, high);
    hn::Store(low, tag, keys + c.low * kLanes);
    hn::Store(high, tag, keys + c.high * kLanes);
  }
  return seen;
}

// Largest network whose sort is inlined where its window is placed, and largest that is compiled as
// straight code at all: each takes seconds to compile, for every instruction set.
// ASan makes a kilobyte of code of each comparator. There only the smallest network is inlined,
// those of 8 and 16 are compiled once for a type of keys, and larger ones run from the list.
#ifdef __SANITIZE_ADDRESS__
inline constexpr int kMostInlined = 4;
template <class K>
inline constexpr int kLargestFixed = 16;
#else
inline constexpr int kMostInlined = 16;
template <class K>
inline constexpr int kLargestFixed = HWY_MAX_BYTES >= 32 && sizeof(K) <= 4 ? 64 : 16;
#endif

/// The same for size > kMostInlined: one of kNetworkSizes, or any above the last of them. `network`
/// serves sizes above 16.
template <class K>
HWY_INLINE Vector<K> sort_rows(const RowVectors<K>& rows, int size,
                               std::span<const rules::Comparator> network, K* keys) {
  if constexpr (kMostInlined < 16) {
    if (size == 8) return sort_apart<8>(rows, keys);
    if (size == 16) return sort_apart<16>(rows, keys);
  }
  if constexpr (kLargestFixed<K> == 64) {
    if (size == 24) return sort_apart<24>(rows, keys);
    if (size == 32) return sort_apart<32>(rows, keys);
    if (size == 48) return sort_apart<48>(rows, keys);
    if (size == 64) return sort_apart<64>(rows, keys);
  }
  return sort_listed(rows, size, network, keys);
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
