// SPDX-License-Identifier: MIT
// The squared differences between two groups of rows, summed in registers, for one instruction set.

#if defined(BYZCCL_GROUP_PAIR_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_GROUP_PAIR_INL_H_
#undef BYZCCL_GROUP_PAIR_INL_H_
#else
#define BYZCCL_GROUP_PAIR_INL_H_
#endif

#include <cstddef>
#include <cstdint>
#include <type_traits>

#include "csrc/device/cpu/elements-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

inline constexpr std::size_t kGroup = 4;  // rows

// The rows of one group that are compared with another group at a time, chosen so that the rows and
// their sums fit in the registers.
inline constexpr std::size_t kAtOnce = kRegisters >= 32 ? 4 : 2;

// Parts of rows that will be needed next. They are prefetched into the L2 cache while a pair of
// groups is summed, so that memory reads overlap with computation.
struct Ahead {
  const std::uintptr_t* rows;  ///< addresses, because a prefetch may pass the end of a row
  std::size_t offset;          ///< the first byte of each row to prefetch
  std::size_t stride;          ///< the bytes to advance for each cache line that is summed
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

/// Copies `columns` of kAtOnce rows to a panel [columns / lanes, kAtOnce, lanes], in which their
/// SIMD vectors alternate. They keep the order in which add_group_pair() loads them from the rows,
/// so the sums have the same bits.
template <class T>
HWY_INLINE void pack_panel(const T* const (&rows)[kAtOnce], std::size_t columns,
                           Compute<T>* panel) {
  constexpr std::size_t kLanes = lane_count<Compute<T>>();
  HWY_UNROLL(2)
  for (std::size_t column = 0; column < columns; column += kParts<T> * kLanes) {
    for (std::size_t i = 0; i < kAtOnce; ++i) {
      Compute<T>* const to = panel + column * kAtOnce + i * kLanes;
      store(load_part<0>(rows[i] + column), to);
      if constexpr (kParts<T> == 2) store(load_part<1>(rows[i] + column), to + kAtOnce * kLanes);
    }
  }
}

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

/// sums [kGroup, kGroup, lanes] = `before` + the squared differences of every row a with the first
/// kAtOnce rows b, over `columns`, which fill one or more whole cache lines. kSame: a and b are the
/// same group, and all its pairs i < j are summed. kAhead rows are prefetched. Each pointer of a
/// and b is to a row, or to a panel if kPanel is kAtOnce.
template <bool kSame, std::size_t kAhead, std::size_t kPanel, class T>
HWY_INLINE void add_group_pair(const T* const* a, const T* const* b, std::size_t columns,
                               Ahead ahead, const Compute<T>* before, Compute<T>* sums) {
  using C = Compute<T>;
  const Lanes<C> tag;
  constexpr std::size_t kLanes = lane_count<C>();
  constexpr std::size_t kRight = kSame ? kGroup : kAtOnce;
  Vector<C> sum[kGroup][kRight];  // gcc copies it through the stack unless its loops are unrolled
  HWY_UNROLL(4)
  for (std::size_t i = 0; i < kGroup; ++i) {
    HWY_UNROLL(4)
    for (std::size_t j = kSame ? i + 1 : 0; j < kRight; ++j) {
      sum[i][j] = hn::Load(tag, before + (i * kGroup + j) * kLanes);
    }
  }
  const T* x[kGroup];
  const T* y[kRight];
  for (std::size_t i = 0; i < kGroup; ++i) x[i] = a[i / kPanel] + i % kPanel * kLanes;
  for (std::size_t j = 0; j < kRight; ++j) y[j] = b[j / kPanel] + j % kPanel * kLanes;
  constexpr std::size_t kLine = kLineBytes / sizeof(T);
  std::size_t column = 0;
  do {
    for (std::size_t k = 0; k < kAhead; ++k) fetch_to_l2(ahead.rows[k] + ahead.offset);
    ahead.offset += ahead.stride;
    for (std::size_t at = 0; at < kLine; at += kParts<T> * kLanes) {
      add_part<0, kSame>(x, y, (column + at) * kPanel, sum);
      if constexpr (kParts<T> == 2) add_part<1, kSame>(x, y, (column + at) * kPanel, sum);
    }
    column += kLine;
  } while (column < columns);
  HWY_UNROLL(4)
  for (std::size_t i = 0; i < kGroup; ++i) {
    HWY_UNROLL(4)
    for (std::size_t j = kSame ? i + 1 : 0; j < kRight; ++j) {
      hn::Store(sum[i][j], tag, sums + (i * kGroup + j) * kLanes);
    }
  }
}

/// totals [kGroup, kGroup] = the sums of the lanes of sums [kGroup, kGroup, lanes]. The lanes are
/// added in index order, so that the squares of a few columns are added in column order. Once
/// four pairs are interleaved, that order holds for all of them in one SIMD vector.
template <class C>
HWY_INLINE void add_lanes(const C* sums, double* HWY_RESTRICT totals) {
  static_assert(kGroup == 4);
  const hn::CappedTag<double, kGroup> wide;
  constexpr std::size_t kLanes = lane_count<C>();
  for (std::size_t first = 0; first < kGroup * kGroup; first += kGroup) {
    const C* const from = sums + first * kLanes;
    alignas(64) C lanes[kLanes * kGroup];
    hn::StoreInterleaved4(load(from), load(from + kLanes), load(from + 2 * kLanes),
                          load(from + 3 * kLanes), Lanes<C>(), lanes);
    for (std::size_t k = 0; k < kGroup; k += hn::Lanes(wide)) {
      auto total = hn::Zero(wide);
      for (std::size_t lane = 0; lane < kLanes; ++lane) {
        const auto terms = hn::Load(hn::Rebind<C, decltype(wide)>(), lanes + lane * kGroup + k);
        if constexpr (std::is_same_v<C, double>) {
          total = hn::Add(total, terms);
        } else {
          total = hn::Add(total, hn::PromoteTo(wide, terms));
        }
      }
      hn::StoreU(total, wide, totals + first + k);
    }
  }
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
