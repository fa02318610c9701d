// SPDX-License-Identifier: MIT
// A single-threaded merge sort of one line of D. It sorts integer keys that pack a value with its
// row, because each merge step depends on the previous comparison and integers compare quickly.

#pragma once

#include <bit>
#include <byzccl/rule.hpp>
#include <byzccl/rules/exact.hpp>
#include <cstdint>
#include <utility>

namespace byzccl::rules {

/// Whether row a comes before row b in the order of a line of D.
BYZCCL_HD inline bool is_nearer(const double* line, int a, int b) {
  return line[a] < line[b] || (line[a] == line[b] && a < b);
}

/// The leading bits of a value >= 0, which order like the value, then the row.
using LineKey = std::uint64_t;
inline constexpr LineKey kRowBits = 255;
static_assert(kMaxVectors == kRowBits + 1);

BYZCCL_HD inline void sort_pair(LineKey& low, LineKey& high) {
  const LineKey a = low;
  const LineKey b = high;
  low = a < b ? a : b;
  high = a < b ? b : a;
}

BYZCCL_HD inline void sort_four(LineKey* keys) {
  LineKey a = keys[0], b = keys[1], c = keys[2], d = keys[3];
  sort_pair(a, b);
  sort_pair(c, d);
  sort_pair(a, c);
  sort_pair(b, d);
  sort_pair(b, c);
  keys[0] = a, keys[1] = b, keys[2] = c, keys[3] = d;
}

/// Merges the runs [from, from + size) and [from + size, from + 2 size). It takes from both ends at
/// once, `size` times each, so no run is ever exhausted. It is branchless, because half of the
/// branches would be mispredicted.
class Merge {
 public:
  BYZCCL_HD Merge(const LineKey* from, int size, LineKey* to)
      : left_(from),
        left_last_(from + size - 1),
        right_(from + size),
        right_last_(from + 2 * size - 1),  // NOLINT: n <= 4096
        low_(to),
        high_(to + 2 * size - 1) {}  // NOLINT: n <= 4096

  BYZCCL_HD void take() {
    const bool takes_right = *right_ < *left_;
    *low_++ = takes_right ? *right_ : *left_;
    right_ += takes_right;
    left_ += !takes_right;
    const bool takes_left = *right_last_ < *left_last_;
    *high_-- = takes_left ? *left_last_ : *right_last_;
    left_last_ -= takes_left;
    right_last_ -= !takes_left;
  }

 private:
  const LineKey* left_;
  const LineKey* left_last_;
  const LineKey* right_;
  const LineKey* right_last_;
  LineKey* low_;
  LineKey* high_;
};

/// Merges adjacent runs of `run` keys among `size` keys, interleaving two independent merges.
BYZCCL_HD inline void merge_runs(const LineKey* from, int size, int run, LineKey* to) {
  int first = 0;
  for (; first + 4 * run <= size; first += 4 * run) {
    Merge one(from + first, run, to + first);
    Merge other(from + first + 2 * run, run, to + first + 2 * run);  // NOLINT: n <= 4096
    for (int k = 0; k < run; ++k) {
      one.take();
      other.take();
    }
  }
  if (first == size) return;
  Merge last(from + first, run, to + first);
  for (int k = 0; k < run; ++k) last.take();
}

/// The number of keys that are sorted for a line of n values.
BYZCCL_HD inline int padded_keys(int n) {
  return n < 4 ? 4 : static_cast<int>(std::bit_ceil(static_cast<unsigned>(n)));
}

/// Returns the sorted keys of a line, which have their rows in the bits kRows. They are in `from`
/// or in `to`, both [padded_keys(n)].
template <LineKey kRows>
BYZCCL_HD const LineKey* sort_keys(const double* line, int n, LineKey* from, LineKey* to) {
  constexpr int kFour = 4;
  const int size = padded_keys(n);
  for (int j = 0; j < size; ++j) {
    const double value = j < n ? line[j] : kInfinity;
    from[j] = (std::bit_cast<LineKey>(value) & ~kRows) | static_cast<LineKey>(j);
  }
  for (int first = 0; first < size; first += kFour) sort_four(from + first);
  for (int run = kFour; run < size; run *= 2) {
    merge_runs(from, size, run, to);
    std::swap(from, to);
  }
  return from;
}

/// Writes to nearest [n - 1] the rows other than i, sorted by value with ties going to the lower
/// row, or all n rows if i = -1. No value may be NaN or negative.
BYZCCL_HD inline void sort_line(const double* line, int n, int i, std::uint8_t* nearest) {
  LineKey keys[2][kMaxVectors];
  const LineKey* const from = sort_keys<kRowBits>(line, n, keys[0], keys[1]);
  int count = 0;
  for (int k = 0; k < n; ++k) {
    const int row = static_cast<int>(from[k] & kRowBits);
    if (row == i) continue;
    int place = count++;
    // The keys cannot order values that differ only in their last 8 bits, so use insertion sort.
    if (k > 0 && (from[k] ^ from[k - 1]) <= kRowBits) {
      for (; place > 0 && is_nearer(line, row, nearest[place - 1]); --place) {
        nearest[place] = nearest[place - 1];
      }
    }
    nearest[place] = static_cast<std::uint8_t>(row);
  }
}

}  // namespace byzccl::rules
