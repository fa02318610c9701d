// SPDX-License-Identifier: MIT
// The squared differences between two groups of rows, summed in registers, for one instruction set.

#if defined(BYZCCL_GROUP_PAIR_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_GROUP_PAIR_INL_H_
#undef BYZCCL_GROUP_PAIR_INL_H_
#else
#define BYZCCL_GROUP_PAIR_INL_H_
#endif

#include <algorithm>
#include <cstddef>
#include <cstdint>

#include "csrc/device/cpu/elements-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

inline constexpr std::size_t kGroup = 4;  // rows

// The rows of one group that are compared with another group at a time, chosen so that the rows and
// their sums fit in the registers.
inline constexpr std::size_t kAtOnce = kRegisters >= 32 ? 4 : 2;

// Rows that will be needed next. They are prefetched while a pair of groups is summed, so that
// memory reads overlap with computation.
struct Ahead {
  const char* rows[kGroup] = {};  ///< from the first column of the next block
  std::size_t count = 0;
  std::size_t column_bytes = 0;
};

/// The number of SIMD vectors that a row of T yields per step.
template <class T>
inline constexpr std::size_t kParts = sizeof(T) == 2 ? 2 : 1;

/// Loads one of the kParts<T> SIMD vectors at `elements`. Which elements it holds, and in which
/// order, depends on the type; the sums only need the same layout for all rows.
template <std::size_t part, class T>
HWY_INLINE Vector<Compute<T>> load_part(const T* elements) {
  return load(elements + part * lane_count<Compute<T>>());
}

#if HWY_TARGET != HWY_SCALAR
/// Loads every other element, which takes one operation to widen and no shuffle.
template <std::size_t part>
HWY_INLINE Vector<float> load_part(const BFloat16* elements) {
  const Word u;
  const auto pairs =
      hn::LoadU(u, static_cast<const std::uint32_t*>(static_cast<const void*>(elements)));
  const auto wide = part == 0 ? hn::ShiftLeft<16>(pairs) : hn::And(pairs, hn::Set(u, 0xffff0000u));
  return hn::BitCast(Lanes<float>(), wide);
}
#endif

/// Adds part `part` of the squared differences between the rows x and y at `column` to `sum`.
template <std::size_t part, bool kSame, class T, std::size_t kRight>
HWY_INLINE void add_part(const T* const (&x)[kGroup], const T* const (&y)[kRight],
                         std::size_t column, Vector<Compute<T>> (&sum)[kGroup][kRight]) {
  using V = Vector<Compute<T>>;
  V right[kRight];
  for (std::size_t j = 0; j < kRight; ++j) right[j] = load_part<part>(y[j] + column);
  for (std::size_t i = 0; i < kGroup; ++i) {
    const V left = kSame ? right[i % kRight] : load_part<part>(x[i] + column);
    for (std::size_t j = kSame ? i + 1 : 0; j < kRight; ++j) {
      const V difference = hn::Sub(left, right[j]);
      sum[i][j] = hn::MulAdd(difference, difference, sum[i][j]);
    }
  }
}

/// sums [kGroup, kGroup, lanes] (+)= the squared differences of every row a with the first kAtOnce
/// rows b, over `columns`, a multiple of kParts<T> * lanes. kSame: a and b are the same group, and
/// all its pairs i < j are summed.
template <class T, bool kSame>
HWY_NOINLINE void add_group_pair(const T* const* a, const T* const* b, std::size_t columns,
                                 bool first, const Ahead& ahead, Compute<T>* HWY_RESTRICT sums) {
  using C = Compute<T>;
  const Lanes<C> tag;
  constexpr std::size_t kLanes = lane_count<C>();
  constexpr std::size_t kRight = kSame ? kGroup : kAtOnce;
  Vector<C> sum[kGroup][kRight];
  for (std::size_t i = 0; i < kGroup; ++i) {
    for (std::size_t j = kSame ? i + 1 : 0; j < kRight; ++j) {
      sum[i][j] = first ? hn::Zero(tag) : hn::Load(tag, sums + (i * kGroup + j) * kLanes);
    }
  }
  const T* x[kGroup];
  const T* y[kRight];
  for (std::size_t i = 0; i < kGroup; ++i) x[i] = a[i];
  for (std::size_t j = 0; j < kRight; ++j) y[j] = b[j];
  constexpr std::size_t kStep = kParts<T> * kLanes;
  constexpr std::size_t kLine = std::max(kLineBytes / sizeof(T), kStep);
  const auto add_step = [&](std::size_t column) HWY_ATTR {
    add_part<0, kSame>(x, y, column, sum);
    if constexpr (kParts<T> == 2) add_part<1, kSame>(x, y, column, sum);
  };
  std::size_t column = 0;
  for (; column + kLine <= columns; column += kLine) {
    for (std::size_t k = 0; k < ahead.count; ++k) {
      __builtin_prefetch(ahead.rows[k] + column * ahead.column_bytes, 0, 3);
    }
    for (std::size_t at = 0; at < kLine; at += kStep) add_step(column + at);
  }
  for (; column < columns; column += kStep) add_step(column);
  for (std::size_t i = 0; i < kGroup; ++i) {
    for (std::size_t j = kSame ? i + 1 : 0; j < kRight; ++j) {
      hn::Store(sum[i][j], tag, sums + (i * kGroup + j) * kLanes);
    }
  }
}

/// Adds the lanes in index order, so that the squares of a few columns are added in column order.
template <class C>
HWY_INLINE double sum_of_lanes(const C* sums) {
  double sum = sums[0];
  for (std::size_t lane = 1; lane < lane_count<C>(); ++lane) sum += static_cast<double>(sums[lane]);
  return sum;
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
