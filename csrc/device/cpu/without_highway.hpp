// SPDX-License-Identifier: MIT
// The part of Highway's interface that the CPU kernels use, for a build without that library. A
// vector is one plain number, so the results are those of the kind `cpu SCALAR`
// (pairwise_distances.cpp). cmake/Highway.cmake makes Highway's headers include this file.

#pragma once

#include <bit>
#include <cmath>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <memory>
#include <type_traits>

#define BYZCCL_WITHOUT_HIGHWAY

// There is one target. The preprocessor takes the names of the others for 0.
#define HWY_SCALAR 1
#define HWY_TARGET HWY_SCALAR
#define HWY_NAMESPACE one_lane
#define HWY_ONCE 1
#define HWY_NATIVE_FMA 0
#define HWY_MAX_BYTES 16
#define HWY_LANES(T) \
  std::size_t { 1 }
#define HWY_BEFORE_NAMESPACE() static_assert(true)
#define HWY_AFTER_NAMESPACE() static_assert(true)
#define HWY_EXPORT(function) static_assert(true)
#define HWY_DYNAMIC_DISPATCH(function) HWY_NAMESPACE::function
#define HWY_ATTR
#define HWY_INLINE inline
#define HWY_NOINLINE __attribute__((noinline))
#define HWY_RESTRICT __restrict__
#define HWY_UNLIKELY(condition) (condition)
#define HWY_UNROLL(count)

// The inline namespace keeps these apart from a real Highway elsewhere in the process.
namespace hwy::inline byzccl_fallback {

inline const char* TargetName(std::int64_t /*target*/) { return "SCALAR"; }
inline void Prefetch(const void* address) { __builtin_prefetch(address); }

template <class T>
using AlignedFreeUniquePtr = std::unique_ptr<T>;
template <class T>
std::unique_ptr<T[]> AllocateAligned(std::size_t count) {
  return std::make_unique_for_overwrite<T[]>(count);
}

namespace one_lane {

// clang-format off
template <class T> struct Tag { using Lane = T; };
template <class D> using Vec = typename D::Lane;
template <class D> using Mask = bool;
template <class T> using Bits = std::conditional_t<sizeof(T) == 2, std::uint16_t,
    std::conditional_t<sizeof(T) == 4, std::uint32_t, std::uint64_t>>;
template <class T> using ScalableTag = Tag<T>;
template <class T, std::size_t> using CappedTag = Tag<T>;
template <class T, class D> using Rebind = Tag<T>;
template <class D> using RebindToUnsigned = Tag<Bits<Vec<D>>>;
template <class D> using RebindToSigned = Tag<std::make_signed_t<Bits<Vec<D>>>>;

template <class T> constexpr std::size_t Lanes(Tag<T>) { return 1; }
template <class T> T GetLane(T x) { return x; }
template <class T> T SumOfLanes(Tag<T>, T x) { return x; }
template <class T> T Zero(Tag<T>) { return 0; }
template <class T> T SignBit(Tag<T>) { return std::bit_cast<T>(Bits<T>{1} << (8 * sizeof(T) - 1)); }
template <class T> T Set(Tag<T>, auto x) { return static_cast<T>(x); }
template <class T> T Iota(Tag<T>, auto x) { return static_cast<T>(x); }
// The kernels convert only values that the new type can hold.
template <class T> T ConvertTo(Tag<T>, auto x) { return static_cast<T>(x); }
template <class T> T PromoteTo(Tag<T>, auto x) { return static_cast<T>(x); }
template <class T> T DemoteTo(Tag<T>, auto x) { return static_cast<T>(x); }
template <class T> T BitCast(Tag<T>, auto x) { return std::bit_cast<T>(x); }

template <class T> T LoadU(Tag<T>, const void* from) {
  T x;
  std::memcpy(&x, from, sizeof x);
  return x;
}
template <class T> T Load(Tag<T> tag, const void* from) { return LoadU(tag, from); }
template <class T> void StoreU(T x, Tag<T>, void* to) { std::memcpy(to, &x, sizeof x); }
template <class T> void Store(T x, Tag<T> tag, void* to) { StoreU(x, tag, to); }
template <class T> void StoreInterleaved4(T a, T b, T c, T d, Tag<T>, void* to) {
  const T all[] = {a, b, c, d};
  std::memcpy(to, all, sizeof all);
}

template <class T> T Add(T a, T b) { return static_cast<T>(a + b); }
template <class T> T Sub(T a, T b) { return static_cast<T>(a - b); }
template <class T> T Mul(T a, T b) { return a * b; }
template <class T> T Div(T a, T b) { return a / b; }
template <class T> T MulAdd(T a, T b, T c) { return a * b + c; }
template <class T> T Abs(T x) { return std::abs(x); }
template <class T> T Min(T a, T b) { return b < a ? b : a; }
template <class T> T Max(T a, T b) { return b < a ? a : b; }

template <class T> Bits<T> to_bits(T x) { return std::bit_cast<Bits<T>>(x); }
template <class T> T from_bits(auto bits) { return std::bit_cast<T>(static_cast<Bits<T>>(bits)); }
template <class T> T Not(T x) { return from_bits<T>(~to_bits(x)); }
template <class T> T And(T a, T b) { return from_bits<T>(to_bits(a) & to_bits(b)); }
template <class T> T Or(T a, T b) { return from_bits<T>(to_bits(a) | to_bits(b)); }
template <class T> T Xor(T a, T b) { return from_bits<T>(to_bits(a) ^ to_bits(b)); }
template <class T> T ShiftLeftSame(T x, int bits) { return static_cast<T>(x << bits); }
template <int kBits, class T> T ShiftLeft(T x) { return static_cast<T>(x << kBits); }
template <int kBits, class T> T ShiftRight(T x) { return static_cast<T>(x >> kBits); }

template <class T> bool Eq(T a, T b) { return a == b; }
template <class T> bool Lt(T a, T b) { return a < b; }
template <class T> bool Le(T a, T b) { return a <= b; }
template <class T> bool Gt(T a, T b) { return a > b; }
template <class T> bool IsNaN(T x) { return std::isnan(x); }
inline bool And(bool a, bool b) { return a && b; }
inline bool Or(bool a, bool b) { return a || b; }
template <class T> bool RebindMask(Tag<T>, bool mask) { return mask; }
template <class T> bool AllTrue(Tag<T>, bool mask) { return mask; }
template <class T> std::size_t CountTrue(Tag<T>, bool mask) { return mask ? 1 : 0; }
template <class T> T IfThenElse(bool mask, T yes, T no) { return mask ? yes : no; }
template <class T> T IfThenElseZero(bool mask, T yes) { return mask ? yes : T{0}; }
template <class T> T IfThenZeroElse(bool mask, T no) { return mask ? T{0} : no; }
// clang-format on

}  // namespace one_lane
}  // namespace hwy::inline byzccl_fallback
