// SPDX-License-Identifier: MIT
// The means of windows of sorted columns, one column per lane, for one instruction set. Loops over
// the parts are unrolled explicitly, because gcc otherwise keeps their sums on the stack.

#if defined(BYZCCL_WINDOW_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_WINDOW_INL_H_
#undef BYZCCL_WINDOW_INL_H_
#else
#define BYZCCL_WINDOW_INL_H_
#endif

#include <algorithm>
#include <byzccl/rules/columns.hpp>

#include "csrc/device/cpu/elements-inl.h"
#include "csrc/device/cpu/row_buffer.hpp"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

/// The SIMD version of rules::mean_of: mean[part] is the mean of at(i, part). The parts are
/// interleaved, because each addition depends on the previous one.
template <class C, std::size_t kParts, class At>
HWY_INLINE void mean_of_places(const rules::Places& places, const At& at,
                               Vector<C> (&mean)[kParts]) {
  const Lanes<C> tag;
  Vector<C> sum[kParts];  // Summing in `mean` makes gcc keep a part on the stack.
  HWY_UNROLL(4)
  for (std::size_t part = 0; part < kParts; ++part) sum[part] = at(places.first, part);
  for (int i = 1; i < places.count; ++i) {
    HWY_UNROLL(4)
    for (std::size_t part = 0; part < kParts; ++part) {
      sum[part] = hn::Add(sum[part], at(places.first + i, part));
    }
  }
  const auto count = hn::Set(tag, static_cast<C>(places.count));
  HWY_UNROLL(4)
  for (std::size_t part = 0; part < kParts; ++part) mean[part] = hn::Div(sum[part], count);
}

/// Values that are the same for all columns of a job, computed once.
struct WindowPlaces {
  explicit WindowPlaces(const Window& of)
      : window(of),
        centre(rules::centre_of(of)),
        last_good(rules::last_good_place(of)),
        is_mean(of.kind == WindowKind::kTrimmed || of.kind == WindowKind::kNearestTrimmed),
        used(rules::is_nearest(of.kind) ? rules::Places{0, of.rows} : centre) {}

  Window window;
  rules::Places centre;
  int last_good;
  bool is_mean;        ///< the centre is the mean of all its places, not of one or two middle ones
  rules::Places used;  ///< all positions that mean_of_window reads
};

template <class C, std::size_t kParts, class At>
HWY_INLINE void centre_of_window(const WindowPlaces& places, const At& at,
                                 Vector<C> (&centre)[kParts]) {
  if (places.is_mean) return mean_of_places<C>(places.centre, at, centre);
  const Lanes<C> tag;
  const int first = places.centre.first;
  const int last = first + places.centre.count - 1;
  HWY_UNROLL(4)
  for (std::size_t part = 0; part < kParts; ++part) {
    const auto low = at(first, part);
    const auto high = at(last, part);
    if (places.window.kind == WindowKind::kMajority) {  // rules::majority
      const auto one = hn::Set(tag, C(1));
      centre[part] = hn::Sub(hn::IfThenElseZero(hn::Gt(low, hn::Zero(tag)), one),
                             hn::IfThenElseZero(hn::Lt(high, hn::Zero(tag)), one));
    } else if (first == last) {
      centre[part] = low;
    } else {
      const auto half = hn::Set(tag, C(0.5));
      centre[part] = hn::Add(hn::Mul(half, low), hn::Mul(half, high));
    }
  }
}

/// rules::window_mean over sorted columns: at(i, part) is their value i, 0 <= i < window.rows, and
/// mean[part] the result. kRows is as in RowBuffer.
template <int kRows, bool kNearest, class C, std::size_t kParts, class At>
HWY_INLINE void mean_of_window(const WindowPlaces& places, const At& at,
                               Vector<C> (&mean)[kParts]) {
  if constexpr (!kNearest) return centre_of_window<C>(places, at, mean);
  Vector<C> centre[kParts];
  centre_of_window<C>(places, at, centre);
  const Lanes<C> tag;
  const Window& window = places.window;
  // The scalar rule drops the farther of the two ends, `dropped` times (rules::lower_end_leaves).
  // Both sides are sorted by distance from the centre, so that removes the `dropped` farthest
  // values of two sorted lists. Lower value i is among them exactly if it is farther than value
  // `upper` + i, the last upper value that would otherwise be dropped. That upper value then stays.
  const int dropped = rules::dropped(window);
  const int upper = window.rows - dropped;
  const C room = rules::tie_room<C>(window.kind);
  const auto stretch = hn::Set(tag, 1 + room);
  RowBuffer<hn::Mask<Lanes<C>>, kParts, kRows> lower_leaves(dropped);
  HWY_UNROLL(4)
  for (std::size_t part = 0; part < kParts; ++part) mean[part] = hn::Zero(tag);
  for (int i = 0; i < dropped; ++i) {
    HWY_UNROLL(4)
    for (std::size_t part = 0; part < kParts; ++part) {
      auto value = at(i, part);
      auto above = hn::Sub(at(upper + i, part), centre[part]);
      if (room > 0) {
        const auto further = hn::Mul(hn::Set(tag, room), hn::Abs(centre[part]));
        above = hn::Add(hn::Mul(above, stretch), further);
      }
      const auto leaves = hn::Gt(hn::Sub(centre[part], value), above);
      lower_leaves[i][part] = leaves;
      if (i >= upper) value = hn::IfThenElseZero(lower_leaves[i - upper][part], value);
      mean[part] = hn::Add(mean[part], hn::IfThenZeroElse(leaves, value));
    }
  }
  for (int i = dropped; i < upper; ++i) {
    HWY_UNROLL(4)
    for (std::size_t part = 0; part < kParts; ++part) mean[part] = hn::Add(mean[part], at(i, part));
  }
  for (int i = std::max(dropped, upper); i < window.rows; ++i) {
    HWY_UNROLL(4)
    for (std::size_t part = 0; part < kParts; ++part) {
      mean[part] =
          hn::Add(mean[part], hn::IfThenElseZero(lower_leaves[i - upper][part], at(i, part)));
    }
  }
  const auto keep = hn::Set(tag, static_cast<C>(window.keep));
  HWY_UNROLL(4)
  for (std::size_t part = 0; part < kParts; ++part) mean[part] = hn::Div(mean[part], keep);
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
