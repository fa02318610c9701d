// SPDX-License-Identifier: MIT
// Sorting networks for n values: merge exchange (Batcher 1968; Knuth, The Art of Computer
// Programming, volume 3, 5.2.2, algorithm M), which works for any n.

#pragma once

#include <array>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>

namespace byzccl::rules {

/// Puts the smaller of two values at `low`, low < high.
struct Comparator {
  std::uint8_t low;
  std::uint8_t high;
};

/// Calls visit(low, high) for each comparator of the network for n values, in order.
template <class Visit>
BYZCCL_HD constexpr void visit_network(int n, Visit visit) {
  int top = 1;
  while (2 * top < n) top *= 2;
  for (int p = n > 1 ? top : 0; p > 0; p /= 2) {
    int q = top;
    int r = 0;
    for (int distance = p;;) {
      for (int i = 0; i + distance < n; ++i) {
        if ((i & p) == r) visit(i, i + distance);
      }
      if (q == p) break;
      distance = q - p;
      q /= 2;
      r = p;
    }
  }
}

constexpr std::size_t network_size(int n) {
  std::size_t size = 0;
  visit_network(n, [&](int, int) { ++size; });
  return size;
}

template <int n>
constexpr auto make_network() {
  std::array<Comparator, network_size(n)> list{};
  std::size_t at = 0;
  visit_network(n, [&](int low, int high) {
    list[at++] = {static_cast<std::uint8_t>(low), static_cast<std::uint8_t>(high)};
  });
  return list;
}

template <int n>
inline constexpr auto kNetwork = make_network<n>();

/// The same comparators, reordered for locality: the next one is the ready comparator whose
/// operands were used most recently. This suits processors with fewer registers than values.
template <int n>
constexpr auto make_local_network() {
  constexpr auto& network = kNetwork<n>;
  constexpr std::size_t kSize = network.size();
  std::array<std::size_t, n> next{};  // the next comparator of each position
  const auto advance = [&](int place) {
    std::size_t& k = next[static_cast<std::size_t>(place)];
    while (k < kSize && network[k].low != place && network[k].high != place) ++k;
  };
  for (int place = 0; place < n; ++place) advance(place);
  std::array<std::size_t, n> used{};
  std::array<Comparator, kSize> list{};
  for (std::size_t at = 0; at < kSize; ++at) {
    std::size_t best = kSize;
    std::size_t latest = 0;
    for (int place = 0; place < n; ++place) {
      const std::size_t k = next[static_cast<std::size_t>(place)];
      if (k == kSize || network[k].low != place || next[network[k].high] != k) continue;
      const std::size_t last = used[network[k].low] > used[network[k].high] ? used[network[k].low]
                                                                            : used[network[k].high];
      if (best < kSize && (last < latest || (last == latest && k > best))) continue;
      best = k;
      latest = last;
    }
    list[at] = network[best];
    // nvcc rejects a braced list in the range-for.
    const int places[] = {network[best].low, network[best].high};
    for (const int place : places) {
      used[static_cast<std::size_t>(place)] = at + 1;
      ++next[static_cast<std::size_t>(place)];
      advance(place);
    }
  }
  return list;
}

template <int n>
inline constexpr auto kLocalNetwork = make_local_network<n>();

}  // namespace byzccl::rules
