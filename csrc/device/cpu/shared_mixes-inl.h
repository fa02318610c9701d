// SPDX-License-Identifier: MIT
// y = W x for rows that share most of their vectors, for one instruction set. A block of columns of
// each vector is read once, and the sums of several rows accumulate in registers.

#if defined(BYZCCL_SHARED_MIXES_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_SHARED_MIXES_INL_H_
#undef BYZCCL_SHARED_MIXES_INL_H_
#else
#define BYZCCL_SHARED_MIXES_INL_H_
#endif

#include <hwy/aligned_allocator.h>

#include <algorithm>
#include <limits>
#include <new>
#include <vector>

#include "csrc/device/cpu/column_job.hpp"
#include "csrc/device/cpu/elements-inl.h"
#include "csrc/device/cpu/mix-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

// The rows, and the SIMD vectors of columns, that are accumulated together in registers.
inline constexpr std::size_t kTall = kRegisters / 4;
inline constexpr std::size_t kWide = 3;

template <class T>
class SharedMixes {
  using C = Compute<T>;
  static constexpr std::size_t kLanes = lane_count<C>();
  static constexpr std::size_t kStrip = kWide * kLanes;

 public:
  explicit SharedMixes(const ColumnJob& job)
      : job_(job),
        vectors_(job.shared.size()),
        tiles_((job.mixes.size() + kTall - 1) / kTall),
        columns_(kStrip * std::clamp<std::size_t>(kBlockBytes / (sizeof(C) * kStrip * vectors_), 1,
                                                  kMaxStrips)),
        lines_((columns_ * sizeof(T) + kLineBytes - 1) / kLineBytes),
        weights_(hwy::AllocateAligned<C>(tiles_ * kTall * vectors_)),
        x_(hwy::AllocateAligned<C>(vectors_ * columns_)),
        y_(hwy::AllocateAligned<C>(tiles_ * kTall * columns_)) {
    if (!weights_ || !x_ || !y_) throw std::bad_alloc();
    C* weight = weights_.get();
    for (std::size_t first = 0; first < tiles_ * kTall; first += kTall) {
      for (std::size_t k = 0; k < vectors_; ++k) {
        for (std::size_t row = first; row < first + kTall; ++row) {
          const bool there = row < job.mixes.size();
          *weight++ = there ? static_cast<C>(job.weights[k * job.mixes.size() + row]) : C(0);
        }
      }
    }
    for (std::size_t i = 0; i < job.mixes.size(); ++i) rows_.push_back(y_.get() + i * columns_);
  }

  /// Columns of a block.
  std::int64_t columns() const { return static_cast<std::int64_t>(columns_); }

  /// The rows of the last block that was formed.
  const void* const* rows() const { return rows_.data(); }

  /// Forms the columns [column, column + columns) of all rows, at most one block. The result is
  /// bitwise identical to that of form_mix(), except for the sign of a zero.
  void form(std::int64_t column, std::size_t columns) {
    const std::size_t whole = (columns + kStrip - 1) / kStrip * kStrip;
    load_block(column, columns, whole);
    // Each strip of each tile prefetches its share of the next block.
    const std::size_t strips = tiles_ * (whole / kStrip);
    const std::size_t share = (vectors_ * lines_ + strips - 1) / strips;
    NextLine next{static_cast<std::size_t>(column) + columns_};
    for (std::size_t tile = 0; tile < tiles_; ++tile) {
      for (std::size_t at = 0; at < whole; at += kStrip) {
        fetch(share, next);
        sum_strip(tile, at);
      }
      if (tile == 0 && !is_finite(y_.get(), whole)) return form_one_by_one(column, columns);
    }
    for (std::size_t i = 0; i < rows_.size(); ++i) finish(i, whole);
  }

 private:
  // The size of a block of the inputs. It fits in the L1 cache with as many bytes of output rows
  // and the weights.
  static constexpr std::size_t kBlockBytes = 6144;
  static constexpr std::size_t kMaxStrips = 8;

  /// The next cache line to prefetch in the next block.
  struct NextLine {
    std::size_t column;
    std::size_t vector = 0;
    std::size_t line = 0;
  };

  void fetch(std::size_t lines, NextLine& next) const {
    for (; lines > 0 && next.vector < vectors_; --lines) {
      fetch_ahead(static_cast<const T*>(job_.shared[next.vector]),
                  next.column + next.line * (kLineBytes / sizeof(T)));
      if (++next.line < lines_) continue;
      next.line = 0;
      ++next.vector;
    }
  }

  void load_block(std::int64_t column, std::size_t columns, std::size_t whole) {
    const Lanes<C> tag;
    for (std::size_t k = 0; k < vectors_; ++k) {
      const T* row = static_cast<const T*>(job_.shared[k]) + column;
      C* to = x_.get() + k * columns_;
      std::size_t at = 0;
      for (; at + kStrip <= columns; at += kStrip) {
        for (std::size_t v = at; v < at + kStrip; v += kLanes) {
          hn::Store(load(row + v), tag, to + v);
        }
      }
      for (; at < whole; at += kLanes) {
        const std::size_t left = std::min(kLanes, columns - std::min(at, columns));
        hn::Store(left > 0 ? load_first(row + at, left) : hn::Zero(tag), tag, to + at);
      }
    }
  }

  static bool is_finite(const C* row, std::size_t whole) {
    const Lanes<C> tag;
    auto zero = hn::Zero(tag);  // stays zero unless an element is not finite
    for (std::size_t at = 0; at < whole; at += kLanes) {
      zero = hn::MulAdd(hn::Load(tag, row + at), hn::Zero(tag), zero);
    }
    return hn::AllTrue(tag, hn::Eq(zero, hn::Zero(tag)));
  }

  /// The fallback for blocks with a non-finite element. Zero times such an element is NaN, so the
  /// dense sum corrupts all rows, and checking one row detects it.
  void form_one_by_one(std::int64_t column, std::size_t columns) {
    for (std::size_t i = 0; i < rows_.size(); ++i) {
      form_mix<T>(job_.mixes[i], column, columns, y_.get() + i * columns_);
    }
  }

  /// Computes the sums of kTall rows over kWide SIMD vectors of columns, in rank order. A weight of
  /// 0 leaves a sum unchanged.
  HWY_NOINLINE void sum_strip(std::size_t tile, std::size_t at) {
    const Lanes<C> tag;
    const std::size_t stride = columns_;
    Vector<C> sum[kTall][kWide];
    for (std::size_t i = 0; i < kTall; ++i) {
      for (std::size_t v = 0; v < kWide; ++v) sum[i][v] = hn::Zero(tag);
    }
    const C* weight = weights_.get() + tile * kTall * vectors_;
    const C* const end = weight + kTall * vectors_;
    const C* from = x_.get() + at;
    C* const to = y_.get() + tile * kTall * stride + at;
    do {
      Vector<C> x[kWide];
      for (std::size_t v = 0; v < kWide; ++v) x[v] = hn::Load(tag, from + v * kLanes);
      for (std::size_t i = 0; i < kTall; ++i) {
        const auto w = hn::Set(tag, weight[i]);
        for (std::size_t v = 0; v < kWide; ++v) sum[i][v] = hn::MulAdd(w, x[v], sum[i][v]);
      }
      from += stride;
      weight += kTall;
    } while (weight != end);
    for (std::size_t i = 0; i < kTall; ++i) {
      for (std::size_t v = 0; v < kWide; ++v) {
        hn::Store(sum[i][v], tag, to + i * stride + v * kLanes);
      }
    }
  }

  void finish(std::size_t i, std::size_t whole) {
    const Lanes<C> tag;
    const Mix& mix = job_.mixes[i];
    if (!mix.absent && mix.divisor <= 1) return;
    const auto divisor = hn::Set(tag, static_cast<C>(mix.divisor));
    const auto infinity = hn::Set(tag, std::numeric_limits<C>::infinity());
    C* y = y_.get() + i * columns_;
    for (std::size_t at = 0; at < whole; at += kLanes) {
      hn::Store(mix.absent ? infinity : hn::Div(hn::Load(tag, y + at), divisor), tag, y + at);
    }
  }

  const ColumnJob& job_;
  const std::size_t vectors_;
  const std::size_t tiles_;                 ///< tiles of kTall rows
  const std::size_t columns_;               ///< columns per block
  const std::size_t lines_;                 ///< cache lines per block of one vector
  hwy::AlignedFreeUniquePtr<C[]> weights_;  ///< [tiles, vectors, kTall]
  hwy::AlignedFreeUniquePtr<C[]> x_;        ///< [vectors, columns]
  hwy::AlignedFreeUniquePtr<C[]> y_;        ///< [tiles, kTall, columns]
  std::vector<const void*> rows_;
};

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
