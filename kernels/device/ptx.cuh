// SPDX-License-Identifier: MIT
// All inline PTX. Each function also has a C++ equivalent for the host and for older GPUs.

#pragma once

#include <cuda_runtime.h>

#include <byzccl/dtype.hpp>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <type_traits>

namespace byzccl::kernels {

/// Stores `pack` to the aligned global address `to` in one access. The compiler would otherwise
/// store element by element, and each of a warp's accesses would touch every sector of its columns
/// instead of writing each sector once.
template <class P>
__device__ void store_whole(const P& pack, void* to) {
  static_assert(sizeof(P) <= 16);
#if defined(__CUDA_ARCH__)
  const std::size_t at = __cvta_generic_to_global(to);
  if constexpr (sizeof(P) == 16) {
    uint4 bits;
    std::memcpy(&bits, &pack, sizeof bits);
    asm volatile("st.global.v4.b32 [%0], {%1, %2, %3, %4};" ::"l"(at), "r"(bits.x), "r"(bits.y),
                 "r"(bits.z), "r"(bits.w)
                 : "memory");
    return;
  } else if constexpr (sizeof(P) == 8) {
    uint2 bits;
    std::memcpy(&bits, &pack, sizeof bits);
    asm volatile("st.global.v2.b32 [%0], {%1, %2};" ::"l"(at), "r"(bits.x), "r"(bits.y) : "memory");
    return;
  } else if constexpr (sizeof(P) == 4) {
    std::uint32_t bits;
    std::memcpy(&bits, &pack, sizeof bits);
    asm volatile("st.global.b32 [%0], %1;" ::"l"(at), "r"(bits) : "memory");
    return;
  }
#endif
  *static_cast<P*>(to) = pack;
}

/// A clock that all SMs of a device share, with a resolution of a microsecond or less.
__device__ inline std::int64_t nanoseconds() {
#if defined(__CUDA_ARCH__)
  std::int64_t now;
  asm volatile("mov.u64 %0, %%globaltimer;" : "=l"(now));
  return now;
#else
  return std::chrono::nanoseconds(std::chrono::steady_clock::now().time_since_epoch()).count();
#endif
}

// -------------------------------------------------------------------------------------------------
// two 16-bit elements in one word; T is Float16 or BFloat16

template <class T>
inline constexpr std::uint32_t kInfinityBits = std::is_same_v<T, Float16> ? 0x7c00 : 0x7f80;

/// Rounds two values as narrow() does, except that a NaN may get another sign and payload. It is
/// one instruction on compute capability 8.0 and later.
template <class T>
__device__ std::uint32_t narrow_halves(float low, float high) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  std::uint32_t halves;
  if constexpr (std::is_same_v<T, Float16>) {
    asm("cvt.rn.f16x2.f32 %0, %1, %2;" : "=r"(halves) : "f"(high), "f"(low));
  } else {
    asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(halves) : "f"(high), "f"(low));
  }
  return halves;
#else
  return std::uint32_t{narrow<T>(high).bits} << 16 | narrow<T>(low).bits;
#endif
}

/// Returns a mask of the halves whose highest bit is set.
__device__ inline std::uint32_t spread_high_bits(std::uint32_t halves) {
#if defined(__CUDA_ARCH__)
  std::uint32_t spread;
  asm("prmt.b32 %0, %1, 0, 0xbb99;" : "=r"(spread) : "r"(halves));
  return spread;
#else
  return ((halves >> 15) & 0x10001u) * 0xffffu;
#endif
}

/// Returns a mask of the non-finite halves. For infinity and NaN, the addition carries into the
/// highest bit.
template <class T>
__device__ std::uint32_t bad_halves(std::uint32_t x) {
  return spread_high_bits((x & 0x7fff7fffu) + (0x8000u - kInfinityBits<T>)*0x10001u);
}

/// Returns sum + 0 x for each half. A zero sum stays zero, of either sign, unless x is not finite.
template <class T>
__device__ std::uint32_t add_zero_times(std::uint32_t sum, std::uint32_t x) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  if constexpr (std::is_same_v<T, Float16>) {
    asm("fma.rn.f16x2 %0, %1, %2, %0;" : "+r"(sum) : "r"(x), "r"(0));
  } else {
    asm("fma.rn.bf16x2 %0, %1, %2, %0;" : "+r"(sum) : "r"(x), "r"(0));
  }
  return sum;
#else
  return sum | (bad_halves<T>(x) & 0x7fff7fffu);
#endif
}

#if !defined(__CUDA_ARCH__) || __CUDA_ARCH__ < 800
/// Returns a mask of the halves in which a < b, where -0 < +0; neither may be NaN. Halves with
/// equal bits may be in the mask, because swapping them changes nothing.
__device__ inline std::uint32_t less_halves(std::uint32_t a, std::uint32_t b) {
  constexpr std::uint32_t kSigns = 0x80008000u;
  // A half keeps its highest bit if |a| >= |b|, and never borrows from the other half.
  const std::uint32_t is_farther = (a | kSigns) - (b & ~kSigns);
  const std::uint32_t same_sign = ~(a ^ b);
  return spread_high_bits((a & ~b) | (same_sign & ~(a ^ is_farther)));
}
#endif

/// The minimum of each pair of halves, neither NaN. It is one instruction on compute capability 8.0
/// and later.
template <class T>
__device__ std::uint32_t lesser_halves(std::uint32_t a, std::uint32_t b) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  std::uint32_t low;
  if constexpr (std::is_same_v<T, Float16>) {
    asm("min.f16x2 %0, %1, %2;" : "=r"(low) : "r"(a), "r"(b));
  } else {
    asm("min.bf16x2 %0, %1, %2;" : "=r"(low) : "r"(a), "r"(b));
  }
  return low;
#else
  const std::uint32_t swaps = less_halves(b, a);
  return (a & ~swaps) | (b & swaps);
#endif
}

/// The maximum of each pair of halves.
template <class T>
__device__ std::uint32_t greater_halves(std::uint32_t a, std::uint32_t b) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  std::uint32_t high;
  if constexpr (std::is_same_v<T, Float16>) {
    asm("max.f16x2 %0, %1, %2;" : "=r"(high) : "r"(a), "r"(b));
  } else {
    asm("max.bf16x2 %0, %1, %2;" : "=r"(high) : "r"(a), "r"(b));
  }
  return high;
#else
  const std::uint32_t swaps = less_halves(b, a);
  return (b & ~swaps) | (a & swaps);
#endif
}

}  // namespace byzccl::kernels
