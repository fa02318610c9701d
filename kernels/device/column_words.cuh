// SPDX-License-Identifier: MIT
// The registers ("words") in which columns are sorted. A word holds either one value in the compute
// type, or the 16-bit elements of two adjacent columns, which one instruction compares.

#pragma once

#include <byzccl/dtype.hpp>
#include <cmath>
#include <cstring>
#include <limits>
#include <type_traits>

#include "kernels/device/elements.cuh"

namespace byzccl::kernels {

/// A word with one column's value, in compute type C.
template <class C>
struct WideWord {
  static constexpr int kColumns = 1;
  C value;

  __device__ static WideWord infinity(bool negative = false) {
    constexpr C kInfinity = std::numeric_limits<C>::infinity();
    return {negative ? -kInfinity : kInfinity};
  }
  /// Replaces a non-finite value with +inf. Returns the number of replacements, in 16 bits per
  /// column.
  __device__ unsigned replace_bad() {
    using std::fabs;
    if (fabs(value) <= std::numeric_limits<C>::max()) return 0;
    *this = infinity();
    return 1;
  }
  __device__ C operator[](int /*column*/) const { return value; }
};

/// Orders -0 before +0, as the hardware instructions do, so that networks of any size give bitwise
/// identical results. No operand may be NaN.
template <class C>
__device__ bool comes_before(C a, C b) {
  using std::signbit;
  return a < b || (a == b && signbit(a));
}

template <class C>
__device__ C lesser(C a, C b) {
  return comes_before(b, a) ? b : a;
}
template <class C>
__device__ C greater(C a, C b) {
  return comes_before(b, a) ? a : b;
}
#if defined(__CUDA_ARCH__)
// Each is one instruction. float64 has no such instruction, and fmin() takes more registers than
// the above.
__device__ inline float lesser(float a, float b) { return fminf(a, b); }
__device__ inline float greater(float a, float b) { return fmaxf(a, b); }
#endif

template <class C>
__device__ void compare_exchange(WideWord<C>& low, WideWord<C>& high) {
  const C a = low.value;
  const C b = high.value;
  low.value = lesser(a, b);
  high.value = greater(a, b);
}

/// A word with the 16-bit elements of two columns, the first in the lower half. Neither may be NaN
/// when words are compared.
template <class T>
struct PairWord {
  static constexpr int kColumns = 2;
  std::uint32_t bits;

  __device__ static PairWord infinity(bool negative = false) {
    return {(kInfinityBits<T> | (negative ? 0x8000u : 0u)) * 0x10001u};
  }
  __device__ unsigned replace_bad() {
    const std::uint32_t bad = bad_halves<T>(bits);
    bits = (bits & ~bad) | (infinity().bits & bad);
    return bad & 0x10001u;
  }
  __device__ Compute<T> operator[](int column) const {
    return to_compute(T{static_cast<std::uint16_t>(column == 0 ? bits & 0xffffu : bits >> 16)});
  }
};

/// The word in which elements of T are sorted.
template <class T>
using ColumnWord = std::conditional_t<sizeof(T) == 2, PairWord<T>, WideWord<Compute<T>>>;

/// Checks that all added words are finite by summing 0 times each word, which is NaN for a
/// non-finite one. These FMAs run on units that the minima and maxima leave idle.
template <class W>
struct FiniteCheck;

template <class C>
struct FiniteCheck<WideWord<C>> {
  C sum = 0;
  __device__ void add(WideWord<C> x) { sum = fused(x.value, C(0), sum); }
  __device__ bool passes() const { return sum == 0; }
};

template <class T>
struct FiniteCheck<PairWord<T>> {
  std::uint32_t sum = 0;
  __device__ void add(PairWord<T> x) { sum = add_zero_times<T>(sum, x.bits); }
  __device__ bool passes() const { return (sum & 0x7fff7fffu) == 0; }
};

template <class T>
__device__ void compare_exchange(PairWord<T>& low, PairWord<T>& high) {
  const std::uint32_t a = low.bits;
  const std::uint32_t b = high.bits;
  low.bits = lesser_halves<T>(a, b);
  high.bits = greater_halves<T>(a, b);
}

/// Converts V elements to words of their compute type C.
template <class T, class C, int V>
__device__ void make_words(const Pack<T, V>& elements, WideWord<C> (&to)[V]) {
#pragma unroll
  for (int v = 0; v < V; ++v) to[v] = WideWord<C>{to_compute(elements.value[v])};
}
template <class T, int V>
__device__ void make_words(const Pack<T, 2 * V>& elements, PairWord<T> (&to)[V]) {
  std::memcpy(to, &elements, sizeof to);
}

}  // namespace byzccl::kernels
