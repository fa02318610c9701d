// SPDX-License-Identifier: MIT
// The sums of squared differences of a strip of tiles, for one instruction set.
//
// Columns are processed in blocks whose n rows stay in cache. Within a block, rows are compared in
// groups, and the sums of a pair of groups stay in registers across the columns. A few rows are
// read in place. Many rows are first packed into panels, as in a matrix product (Goto and van de
// Geijn, "Anatomy of High-Performance Matrix Multiplication", 2008), because the L2 cache serves
// one sequential read much faster than reads of scattered rows.

#if defined(BYZCCL_TILE_SUMS_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_TILE_SUMS_INL_H_
#undef BYZCCL_TILE_SUMS_INL_H_
#else
#define BYZCCL_TILE_SUMS_INL_H_
#endif

#include <hwy/aligned_allocator.h>

#include <algorithm>
#include <byzccl/rules/grid.hpp>
#include <cstdint>
#include <cstring>
#include <new>
#include <numeric>
#include <type_traits>
#include <vector>

#include "csrc/device/cpu/elements-inl.h"
#include "csrc/device/cpu/group_pair-inl.h"
#include "csrc/device/cpu/mix-inl.h"
#include "csrc/device/cpu/strip.hpp"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

// The maximum number of terms that one lane accumulates in float32.
inline constexpr std::size_t kRun = 256;

/// The work space of one strip, for elements of type T.
template <class T>
class StripSums {
  using C = Compute<T>;
  static constexpr std::size_t kLanes = lane_count<C>();
  static constexpr std::size_t kCells = kGroup * kGroup * kLanes;  // the sums of a pair of groups
  static_assert(kRunColumns % (kRun * kLanes) == 0);
  alignas(64) static constexpr C kZeros[kCells] = {};

 public:
  explicit StripSums(const Strip& strip)
      : strip_(strip),
        n_(static_cast<std::size_t>(strip.n)),
        split_(static_cast<std::size_t>(strip.split)),
        groups_((n_ + kGroup - 1) / kGroup),
        as_sent_(strip.mixes == nullptr),
        packs_(as_sent_ && is_worth_packing()),
        block_(block_columns()),
        rows_(groups_ * kGroup),
        wide_rows_(groups_ * kGroup),
        filled_(hwy::AllocateAligned<T>(as_sent_ ? n_ * block_ : 1)),
        wide_(hwy::AllocateAligned<C>(as_sent_ && !packs_ ? 1 : groups_ * kGroup * block_)),
        sums_(hwy::AllocateAligned<C>(groups_ * (groups_ + 1) / 2 * kCells)) {
    if (!filled_ || !wide_ || !sums_) throw std::bad_alloc();
    std::fill_n(sums_.get(), groups_ * (groups_ + 1) / 2 * kCells, C(0));  // Some are in no pair.
    for (std::size_t i = 0; packs_ && i < groups_ * kGroup / kAtOnce; ++i) {
      wide_rows_[i] = wide_.get() + i * kAtOnce * block_;
    }
    plan_prefetches();
  }

  /// Adds to out [tiles, pairs].
  void run(double* out) {
    const std::size_t pairs = static_cast<std::size_t>(rules::pair_count(strip_.n));
    if (packs_) pack(0, n_, 0);
    for (std::int64_t first = 0; first < strip_.columns; first += strip_.tile, out += pairs) {
      const std::int64_t end = std::min(first + strip_.tile, strip_.columns);
      for (std::int64_t column = first; column < end;) column = add_run(column, end, out);
    }
  }

 private:
  /// Packing costs a copy of each row, and it widens 16-bit elements once instead of for each pair
  /// of groups. That saves the most for float16.
  bool is_worth_packing() const { return n_ > (std::is_same_v<T, Float16> ? 8 : 32); }

  /// Two groups take at most half of the L1 cache. Where memory limits the speed, shorter blocks
  /// spread the reads more evenly. A norm has too little work for short blocks.
  std::size_t block_columns() const {
    const bool is_in_place = as_sent_ && !packs_;
    const std::size_t bytes = n_ <= 2 ? 4096 : is_in_place && n_ <= 16 ? 1024 : 2048;
    return std::min(bytes / (is_in_place ? sizeof(T) : sizeof(C)), kRun * kLanes);
  }

  /// Divides the prefetching of the next block evenly among the calls of add_group_pair().
  void plan_prefetches() {
    std::vector<std::uintptr_t> rows;
    rows.reserve(n_);
    for (std::size_t i = 0; i < n_; ++i) {
      if (strip_.x[i] != nullptr) rows.push_back(reinterpret_cast<std::uintptr_t>(strip_.x[i]));
    }
    prefetches_ = !rows.empty();  // Formed rows are prefetched while they are formed.
    if (!prefetches_) rows.push_back(reinterpret_cast<std::uintptr_t>(kZeros));
    std::size_t calls = split_ > 0 ? 0 : groups_;
    for (std::size_t j = std::max(kGroup, split_); j < n_; j += kAtOnce) {
      calls += (split_ > 0 ? split_ : j) / kGroup;
    }
    rows_ahead_ = rows.size() <= calls ? 1 : rows.size() <= 2 * calls ? 2 : 4;
    turns_ = std::max<std::size_t>(1, calls / rows.size());
    ahead_.assign(calls * rows_ahead_, rows.back());
    for (std::size_t k = 0; k < std::min(rows.size() * turns_, ahead_.size()); ++k) {
      ahead_[k] = rows[k / turns_] + k % turns_ * block_ * sizeof(T) / turns_;
    }
  }

  std::int64_t add_run(std::int64_t first, std::int64_t end, double* out) {
    end = std::min(end, first + static_cast<std::int64_t>(kRun * kLanes));
    for (std::int64_t column = first; column < end; column += static_cast<std::int64_t>(block_)) {
      const std::int64_t count = std::min(end - column, static_cast<std::int64_t>(block_));
      add_block(column, static_cast<std::size_t>(count), column == first,
                column + count == end ? out : nullptr);
    }
    return end;
  }

  /// `first` is set in the first block of a run, and `out` [pairs] in the last.
  void add_block(std::int64_t column, std::size_t columns, bool first, double* out) {
    const std::int64_t next = column + static_cast<std::int64_t>(columns);
    if (packs_) {
      add_pairs<kAtOnce>(wide_rows_.data(), next, whole_lines<T>(columns), first, out);
    } else if (as_sent_) {
      for (std::size_t i = 0; i < n_; ++i) rows_[i] = row(i, column, columns);
      add_pairs<1>(padded(rows_), next, whole_lines<T>(columns), first, out);
    } else {
      for (std::size_t i = 0; i < n_; ++i) wide_rows_[i] = wide_row(i, column, columns);
      add_pairs<1>(padded(wide_rows_), next, whole_lines<C>(columns), first, out);
    }
  }

  /// Fills the last group with copies of the last row.
  template <class E>
  const E* const* padded(std::vector<const E*>& rows) const {
    for (std::size_t i = n_; i < rows.size(); ++i) rows[i] = rows[n_ - 1];
    return rows.data();
  }

  /// Fills the panels of the groups of rows [begin, end) from the block that starts at `column`.
  HWY_NOINLINE void pack(std::size_t begin, std::size_t end, std::int64_t column) {
    if (column == strip_.columns) return;
    const std::int64_t left = std::min(strip_.tile - column % strip_.tile, strip_.columns - column);
    const std::size_t columns = std::min(block_, static_cast<std::size_t>(left));
    for (std::size_t i = begin; i < end || i % kGroup != 0; i += kAtOnce) {
      const T* rows[kAtOnce];
      for (std::size_t k = 0; k < kAtOnce; ++k) {
        rows[k] = row(std::min(i + k, n_ - 1), column, columns);
      }
      pack_panel(rows, whole_lines<T>(columns), wide_.get() + i * block_);
    }
  }

  /// Rounds columns of type E up to whole cache lines.
  template <class E>
  static std::size_t whole_lines(std::size_t columns) {
    constexpr std::size_t kLine = kLineBytes / sizeof(E);
    return (columns + kLine - 1) / kLine * kLine;
  }

  /// Row i of a block, padded with zeros to whole cache lines.
  const T* row(std::size_t i, std::int64_t column, std::size_t columns) {
    const std::size_t whole = whole_lines<T>(columns);
    T* to = filled_.get() + i * block_;
    if (strip_.x[i] == nullptr) {
      if (column == 0) std::fill_n(to, block_, T{});  // The zeros serve all later blocks.
      return to;
    }
    const T* from = static_cast<const T*>(strip_.x[i]) + strip_.first_column + column;
    if (whole == columns) return from;
    std::memcpy(static_cast<void*>(to), static_cast<const void*>(from), columns * sizeof(T));
    std::fill(to + columns, to + whole, T{});
    return to;
  }

  /// Like row(), for a strip with rows that must be formed first.
  const C* wide_row(std::size_t i, std::int64_t column, std::size_t columns) {
    const std::size_t whole = whole_lines<C>(columns);
    C* to = wide_.get() + i * block_;
    if (!strip_.mixes[i].copies()) {
      form_mix<T>(strip_.mixes[i], strip_.first_column + column, columns, to);
    } else if (strip_.x[i] == nullptr) {
      std::fill_n(to, columns, C(0));
    } else {
      const T* from = static_cast<const T*>(strip_.x[i]) + strip_.first_column + column;
      if constexpr (std::is_same_v<T, C>) {
        if (whole == columns) return from;
      }
      std::size_t at = 0;
      for (; at + kLanes <= columns; at += kLanes) store(load(from + at), to + at);
      if (at < columns) store(load_first(from + at, columns - at), to + at);
    }
    std::fill(to + columns, to + whole, C(0));
    return to;
  }

  /// E is T or C, and `columns` fill whole cache lines of that type. `next` is the first column of
  /// the next block.
  template <std::size_t kPanel, class E>
  void add_pairs(const E* const* rows, std::int64_t next, std::size_t columns, bool first,
                 double* out) {
    Ahead ahead{ahead_.data(), 0, 0};  // Without a next block, the prefetches repeat a few lines.
    if (prefetches_ && next < strip_.columns) {
      ahead.offset = static_cast<std::size_t>(strip_.first_column + next) * sizeof(T);
      ahead.stride = (kLineBytes / sizeof(E) * sizeof(T) + turns_ - 1) / turns_;
      const auto end = static_cast<std::size_t>(strip_.first_column + strip_.columns) * sizeof(T);
      fetch_pages(strip_.x, strip_.n, ahead.offset, end);
    }
    if (rows_ahead_ == 1) return add_groups<1, kPanel>(rows, next, columns, ahead, first, out);
    if (rows_ahead_ == 2) return add_groups<2, kPanel>(rows, next, columns, ahead, first, out);
    add_groups<4, kPanel>(rows, next, columns, ahead, first, out);
  }

  /// kAhead is rows_ahead_, which the innermost loop has no time to test.
  template <std::size_t kAhead, std::size_t kPanel, class E>
  HWY_NOINLINE void add_groups(const E* const* rows, std::int64_t next, std::size_t columns,
                               Ahead ahead, bool first, double* out) {
    C* sums = sums_.get();
    const std::size_t n = n_, split = split_;
    for (std::size_t i = 0; i < (split > 0 ? split : n); i += kGroup) {
      for (std::size_t j = std::max(i, split); j < n; j += kGroup, sums += kCells) {
        const C* const before = first ? kZeros : sums;
        const E* const* const left = rows + i / kPanel;
        if (i == j) {
          add_group_pair<true, kAhead, kPanel>(left, left, columns, ahead, before, sums);
          ahead.rows += kAhead;
        } else {
          for (std::size_t k = 0; k < kGroup && j + k < n; k += kAtOnce, ahead.rows += kAhead) {
            add_group_pair<false, kAhead, kPanel>(left, rows + (j + k) / kPanel, columns, ahead,
                                                  before + k * kLanes, sums + k * kLanes);
          }
        }
        if (out != nullptr) add_totals(i, j, sums, out);
      }
      // This block is done with the group, whose panels are still in the L1 cache.
      if (kPanel > 1) pack(i, i + kGroup, next);
    }
    if (kPanel > 1 && split > 0) pack(split, n, next);
  }

  /// Adds a run's sums of the groups that begin with rows i <= j to out [pairs].
  HWY_NOINLINE void add_totals(std::size_t i, std::size_t j, const C* sums,
                               double* HWY_RESTRICT out) const {
    if (n_ == 2) {  // One pair, as for a norm, is not worth a transposition.
      *out += std::accumulate(sums + kLanes, sums + 2 * kLanes, 0.0);
      return;
    }
    double totals[kGroup * kGroup];
    add_lanes(sums, totals);
    const bool is_whole = i < j && j + kGroup <= n_;
    std::size_t pair = i * (2 * n_ - i - 1) / 2 + j - i - 1;  // rules::pair_index(i + a, j, n)
    for (std::size_t a = 0; a < kGroup; pair += n_ - i - a - 2, ++a) {
      for (std::size_t b = 0; b < kGroup; ++b) {
        if (is_whole || (i + a < j + b && j + b < n_)) out[pair + b] += totals[a * kGroup + b];
      }
    }
  }

  const Strip& strip_;
  const std::size_t n_;
  const std::size_t split_;
  const std::size_t groups_;
  const bool as_sent_;               ///< no row must be formed first
  const bool packs_;                 ///< the rows are packed into panels
  const std::size_t block_;          ///< columns per block; it divides a run
  std::vector<const T*> rows_;       ///< the current block's rows; the last group is padded
  std::vector<const C*> wide_rows_;  ///< the same if not `as_sent_`, or the panels if `packs_`
  hwy::AlignedFreeUniquePtr<T[]> filled_;  ///< [n, block] if `as_sent_`
  hwy::AlignedFreeUniquePtr<C[]> wide_;    ///< [padded n, block], formed rows or panels
  hwy::AlignedFreeUniquePtr<C[]> sums_;    ///< [pairs of groups, kGroup, kGroup, lanes]
  bool prefetches_ = false;
  std::size_t rows_ahead_ = 0;         ///< the rows that one call prefetches
  std::size_t turns_ = 0;              ///< the calls that share the prefetch of a row
  std::vector<std::uintptr_t> ahead_;  ///< [calls, rows_ahead_], at column 0
};

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
