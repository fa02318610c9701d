// SPDX-License-Identifier: MIT
// The keys by which the elements of a column are sorted, for one instruction set.

#if defined(BYZCCL_COLUMN_KEYS_INL_H_) == defined(HWY_TARGET_TOGGLE)
#ifdef BYZCCL_COLUMN_KEYS_INL_H_
#undef BYZCCL_COLUMN_KEYS_INL_H_
#else
#define BYZCCL_COLUMN_KEYS_INL_H_
#endif

#include <limits>
#include <type_traits>

#include "csrc/device/cpu/elements-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

/// Converts the bits of 16-bit elements to sort keys. It is its own inverse.
HWY_INLINE Vector<std::int16_t> mirror(Vector<std::int16_t> bits) {
  return hn::Xor(bits, hn::And(hn::ShiftRight<15>(bits), hn::Set(Lanes<std::int16_t>(), 0x7fff)));
}

/// Loads the keys of a SIMD vector of elements. `seen` starts at zero and accumulates
/// floating-point keys across the rows, for all_finite().
template <class K>
HWY_INLINE Vector<K> load_keys(const K* elements, Vector<K>& seen) {
  const auto x = hn::LoadU(Lanes<K>(), elements);
  if constexpr (std::is_integral_v<K>) {
    return mirror(x);
  } else {
    seen = hn::Add(seen, x);
    return x;
  }
}

/// Keys sort in the same order as their elements. float32 and float64 values are their own keys, so
/// their order is undefined if one is NaN.
template <class T>
struct ColumnKeys {
  using Key = T;
  static constexpr Key kInfinity = std::numeric_limits<T>::infinity();

  static HWY_INLINE Vector<T> infinity() { return hn::Set(Lanes<T>(), kInfinity); }

  /// True only if all elements summed in `seen` are finite; also false if their sum overflowed.
  /// `least` and `greatest` are the first and last keys after sorting.
  static HWY_INLINE bool all_finite(Vector<T> seen, Vector<T> /*least*/, Vector<T> /*greatest*/) {
    return hn::AllTrue(Lanes<T>(), hn::Lt(hn::Abs(seen), infinity()));
  }

  /// Copies a SIMD vector of elements to `to`, replacing non-finite ones with +inf.
  static HWY_INLINE void replace_bad(const T* elements, T* to) {
    const Lanes<T> tag;
    const auto x = hn::LoadU(tag, elements);
    const auto finite = hn::Le(hn::Abs(x), hn::Set(tag, std::numeric_limits<T>::max()));
    hn::StoreU(hn::IfThenElse(finite, x, infinity()), tag, to);
  }

  /// Turns a vector of keys into the bits of their elements.
  static HWY_INLINE void restore(T*) {}

  /// Loads one part of the restored elements at `bits`; a part fills a SIMD vector when widened.
  /// store() reassembles the results of all parts.
  static HWY_INLINE Vector<T> part(const T* bits, std::size_t /*part*/) {
    return hn::Load(Lanes<T>(), bits);
  }
  template <class Out>
  static HWY_INLINE void store(const Vector<T>* results, Out* to) {
    HWY_NAMESPACE::store(results[0], to);
  }
};

/// The key of a 16-bit element is its bits as an integer, with all but the sign bit inverted for
/// negative values. A SIMD vector holds twice as many of these as of float32, and only the values
/// that a window needs are widened. -0 sorts before +0.
template <class T>
struct ColumnKeys16 {
  using Key = std::int16_t;
  static constexpr Key kInfinity = std::is_same_v<T, Float16> ? 0x7c00 : 0x7f80;

  static HWY_INLINE Vector<Key> infinity() { return hn::Set(Lanes<Key>(), kInfinity); }

  static HWY_INLINE bool all_finite(Vector<Key> /*seen*/, Vector<Key> least, Vector<Key> greatest) {
    return hn::AllTrue(Lanes<Key>(), hn::Lt(greatest, infinity())) &&
           hn::AllTrue(Lanes<Key>(), hn::Gt(least, hn::Not(infinity())));
  }

  static HWY_INLINE void replace_bad(const T* elements, T* to) {
    const Lanes<Key> tag;
    const auto bits = hn::LoadU(tag, static_cast<const Key*>(static_cast<const void*>(elements)));
    const auto finite = hn::Lt(hn::And(bits, hn::Set(tag, 0x7fff)), infinity());
    hn::StoreU(hn::IfThenElse(finite, bits, infinity()), tag,
               static_cast<Key*>(static_cast<void*>(to)));
  }

  static HWY_INLINE void restore(Key* keys) {
    const Lanes<Key> tag;
    hn::Store(mirror(hn::Load(tag, keys)), tag, keys);
  }

  static HWY_INLINE Vector<float> part(const Key* bits, std::size_t part) {
    const Key* const first = bits + part * lane_count<float>();
    return HWY_NAMESPACE::load(static_cast<const T*>(static_cast<const void*>(first)));
  }
  static HWY_INLINE void store(const Vector<float>* results, T* to) {
    for (std::size_t part = 0; part < lane_count<Key>() / lane_count<float>(); ++part) {
      HWY_NAMESPACE::store(results[part], to + part * lane_count<float>());
    }
  }
};
#if HWY_TARGET == HWY_SCALAR
template <>
struct ColumnKeys<BFloat16> : ColumnKeys16<BFloat16> {};
#else
/// For bfloat16, the parts are the even and the odd elements: one operation widens a part, and two
/// operations merge both.
template <>
struct ColumnKeys<BFloat16> : ColumnKeys16<BFloat16> {
  static HWY_INLINE Vector<float> part(const Key* bits, std::size_t part) {
    const Word u;
    const auto both = hn::BitCast(u, hn::Load(Lanes<Key>(), bits));
    const auto wide = part == 0 ? hn::ShiftLeft<16>(both) : hn::And(both, hn::Set(u, 0xffff0000u));
    return hn::BitCast(Lanes<float>(), wide);
  }
  /// A NaN must be the quiet one without payload.
  static HWY_INLINE void store(const Vector<float>* results, BFloat16* to) {
    const Word u;
    const auto rounded = [&](Vector<float> x) HWY_ATTR {  // into the upper 16 bits
      const auto bits = hn::BitCast(u, x);
      const auto odd = hn::And(hn::ShiftRight<16>(bits), hn::Set(u, 1u));
      return hn::Add(bits, hn::Add(odd, hn::Set(u, 0x7fffu)));
    };
    const auto both = hn::Or(hn::ShiftRight<16>(rounded(results[0])),
                             hn::And(rounded(results[1]), hn::Set(u, 0xffff0000u)));
    hn::StoreU(hn::BitCast(Lanes<std::uint16_t>(), both), Lanes<std::uint16_t>(),
               static_cast<std::uint16_t*>(static_cast<void*>(to)));
  }
};
#endif
template <>
struct ColumnKeys<Float16> : ColumnKeys16<Float16> {};

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#endif
