// SPDX-License-Identifier: MIT
// Ordering of values, with ties going to the lower index. A team that cannot sort finds each
// value's position by counting; the counts are independent, so they run in parallel.
// kernels/device/block.cuh has a team that can sort.

#pragma once

#include <algorithm>
#include <byzccl/rules/exact.hpp>
#include <byzccl/rules/sort_line.hpp>
#include <byzccl/rules/team.hpp>
#include <cstddef>
#include <cstdint>
#include <vector>

namespace byzccl::rules {

/// The maximum number of vectors of a local aggregation on the CPU, under a rule with kTakesMany.
inline constexpr int kMaxCpuVectors = 4096;

/// Counts the values that precede values[i], ignoring `left_out` rows. The flag and the value are
/// loaded unconditionally, so that neither load waits for the other.
BYZCCL_HD inline int place(const double* values, const std::uint8_t* left_out, int n, int i) {
  int before = 0;
  for (int j = 0; j < i; ++j) before += !left_out[j] & (values[j] <= values[i]);
  for (int j = i + 1; j < n; ++j) before += !left_out[j] & (values[j] < values[i]);
  return before;
}

/// Returns the row of lowest value that is not left out, or -1 if there is none. Each thread
/// searches independently, and then waits until all threads have read the arguments.
template <class Team>
BYZCCL_HD int lowest(Team team, const double* values, const std::uint8_t* left_out, int n) {
  int best = -1;
  for (int i = 0; i < n; ++i) {
    if (!left_out[i] && (best < 0 || values[i] < values[best])) best = i;
  }
  team.once([] {});
  return best;
}

/// Bytes of the neighbour lists for n <= kMaxVectors = 256, where an index fits a byte.
BYZCCL_HD inline std::size_t neighbor_bytes(int n) {
  return (static_cast<std::size_t>(n) * n + 7) / 8 * 8;
}

/// Writes neighbors [n, n]: the first n - 1 entries of line i are the other rows, nearest first.
template <class Team>
BYZCCL_HD void sort_neighbors(Team team, int n, const double* D, std::uint8_t* neighbors) {
  team.for_each(n * n, [=](int item) {
    const int i = item / n;
    const int j = item % n;
    if (i == j) return;
    const double* line = D + static_cast<std::size_t>(i) * n;
    int before = 0;
    for (int k = 0; k < j; ++k) before += line[k] <= line[j];
    for (int k = j + 1; k < n; ++k) before += line[k] < line[j];
    // The loops above also compared row i itself, so remove its count.
    before -= i < j ? line[i] <= line[j] : line[i] < line[j];
    neighbors[static_cast<std::size_t>(i) * n + before] = static_cast<std::uint8_t>(j);
  });
}

BYZCCL_HD inline void sort_neighbors(Solo team, int n, const double* D, std::uint8_t* neighbors) {
  team.for_each(n, [=](int i) {
    const std::size_t line = static_cast<std::size_t>(i) * n;
    sort_line(D + line, n, i, neighbors + line);
  });
}

/// The same for n > kMaxVectors. These lists take twice the bytes.
inline void sort_neighbors(Solo /*team*/, int n, const double* D, std::uint16_t* neighbors) {
  constexpr LineKey kRows = kMaxCpuVectors - 1;
  static_assert((kMaxCpuVectors & kRows) == 0);
  std::vector<LineKey> from(padded_keys(n));
  std::vector<LineKey> to(from.size());
  for (int i = 0; i < n; ++i, D += n, neighbors += n) {
    const LineKey* const keys = sort_keys<kRows>(D, n, from.data(), to.data());
    const auto precedes = [D](int a, int b) { return is_nearer(D, a, b); };
    std::uint16_t* end = neighbors;
    for (int k = 0; k < n;) {
      // The keys cannot order values that differ only in their last 12 bits. There may be too many
      // of those for an insertion sort.
      std::uint16_t* const run = end;
      for (const LineKey last = keys[k] | kRows; k < n && keys[k] <= last; ++k) {
        const auto row = static_cast<std::uint16_t>(keys[k] & kRows);
        if (row != i) *end++ = row;
      }
      if (!std::is_sorted(run, end, precedes)) std::sort(run, end, precedes);
    }
  }
}

/// The position in a row's neighbour list of the `count`-th neighbour that is not left out.
BYZCCL_HD inline std::uint8_t place_of_neighbor(const std::uint8_t* nearest_first,
                                                const std::uint8_t* left_out, int n, int count) {
  int place = -1;
  while (count > 0 && place < n - 2) count -= !left_out[nearest_first[++place]];
  return static_cast<std::uint8_t>(place);
}

/// Sum of the `count` smallest values of a line of D over the rows that are not left out, or of all
/// of them if there are fewer, in ascending order.
template <class Index>
BYZCCL_HD inline double sum_nearest(const double* line, const Index* nearest_first,
                                    const std::uint8_t* left_out, int n, int count) {
  // The loads do not depend on which rows count, so a device can have a whole batch in flight
  // instead of waiting for each load in turn.
  constexpr int kBatch = 8;
  double sum = 0;
  for (int first = 0; first < n - 1 && count > 0; first += kBatch) {
    double value[kBatch];
    bool counts[kBatch];
    for (int k = 0; k < kBatch; ++k) {
      const bool there = first + k < n - 1;
      const int j = nearest_first[there ? first + k : first];
      value[k] = line[j];
      counts[k] = there & !left_out[j];
    }
    for (int k = 0; k < kBatch; ++k) {
      if (!counts[k] || count == 0) continue;
      sum = exact_add(sum, value[k]);
      --count;
    }
  }
  return sum;
}

}  // namespace byzccl::rules
