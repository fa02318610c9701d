// SPDX-License-Identifier: MIT
// Vectorised loads and stores of V consecutive elements, in one access if their address allows it,
// and conversions to the compute type.

#pragma once

#include <cuda_runtime.h>

#include <algorithm>
#include <bit>
#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <span>
#include <type_traits>
#if defined(__CUDACC__)
#include <cuda_fp16.h>
#endif

#include "kernels/device/ptx.cuh"

namespace byzccl::kernels {

/// V elements of one access.
template <class T, int V>
struct alignas(sizeof(T) * V) Pack {
  T value[V];
};

/// Elements of the widest access, 16 bytes.
template <class T>
inline constexpr int kWidest = 16 / static_cast<int>(sizeof(T));

__device__ inline float to_compute(float x) { return x; }
__device__ inline double to_compute(double x) { return x; }
__device__ inline float to_compute(BFloat16 x) { return widen(x); }
__device__ inline float to_compute(Float16 x) {
#if defined(__CUDA_ARCH__)
  return __half2float(__ushort_as_half(x.bits));  // exact, one instruction
#else
  return widen(x);
#endif
}

/// The bits of a Pack<T, V>, in whole registers. The compiler gives each 16-bit element of a Pack a
/// register of its own, which costs instructions and makes a thread wait for its load at once.
template <class T, int V>
struct PackedWords {
  std::conditional_t<sizeof(T) == 2, Pack<std::uint32_t, V / 2>, Pack<T, V>> words;

  /// Element v, in the compute type.
  __device__ Compute<T> operator[](int v) const {
    if constexpr (sizeof(T) > 2) {
      return words.value[v];
    } else if constexpr (std::is_same_v<T, BFloat16>) {
      const std::uint32_t halves = words.value[v / 2];
      return std::bit_cast<float>(v % 2 == 0 ? halves << 16 : halves & 0xffff0000u);
    } else {
      return to_compute(T{static_cast<std::uint16_t>(words.value[v / 2] >> v % 2 * 16)});
    }
  }
};

__device__ inline float fused(float a, float b, float c) { return fmaf(a, b, c); }
__device__ inline double fused(double a, double b, double c) { return fma(a, b, c); }

template <class P>
BYZCCL_HD bool is_aligned(const void* at) {
  return reinterpret_cast<std::uintptr_t>(at) % alignof(P) == 0;
}

/// Whether each row is non-null and, at byte `offset`, aligned for a P.
template <class P>
bool are_aligned(std::span<const void* const> x, std::int64_t offset = 0) {
  return std::ranges::all_of(x, [&](const void* row) {
    return row != nullptr && is_aligned<P>(static_cast<const std::byte*>(row) + offset);
  });
}

/// Like are_aligned(), but the last row may be null, which means the zero vector.
template <class P>
bool are_aligned_but_zero(std::span<const void* const> x) {
  return are_aligned<P>(x.back() == nullptr ? x.first(x.size() - 1) : x);
}

/// Loads a P from global memory in one access.
template <class P>
__device__ P load_whole(const void* from) {
#if defined(__CUDA_ARCH__)
  __builtin_assume(__isGlobal(from));
#endif
  return *static_cast<const P*>(from);
}

/// Loads V elements from any address, without a branch, so that the loads of many rows overlap.
template <class T, int V>
__device__ Pack<T, V> load_unaligned(const T* from) {
  Pack<T, V> pack;
  if constexpr (sizeof(T) > 2 || V < 4) {
#pragma unroll
    for (int v = 0; v < V; ++v) pack.value[v] = load_whole<T>(from + v);
    return pack;
  } else {  // All but two elements lie in aligned words. One of those two is the last.
    const bool is_odd = !is_aligned<std::uint32_t>(from);
    const std::uint32_t single = load_whole<T>(from + (is_odd ? 0 : V - 2)).bits;
    const std::uint32_t last = load_whole<T>(from + V - 1).bits;
    Pack<std::uint32_t, V / 2> words;
    std::uint32_t before = single << 16;
#pragma unroll
    for (int k = 0; k < V / 2; ++k) {
      const std::uint32_t word = k + 1 < V / 2 ? load_whole<std::uint32_t>(from + is_odd + 2 * k)
                                 : is_odd      ? last
                                               : single | last << 16;
      words.value[k] = is_odd ? before >> 16 | word << 16 : word;
      before = word;
    }
    return std::bit_cast<Pack<T, V>>(words);
  }
}

/// Loads the first `count` of V elements, one by one. The rest are zero.
template <class T, int V>
__device__ Pack<T, V> load_first(const T* from, std::int64_t count) {
  Pack<T, V> pack{};
#pragma unroll
  for (int v = 0; v < V; ++v) {
    if (v < count) pack.value[v] = from[v];
  }
  return pack;
}

/// The same in one access, if the address allows it. All elements of a null row are zero.
template <class T, int V>
__device__ Pack<T, V> load(const T* from, std::int64_t count) {
  using P = Pack<T, V>;
  if (from != nullptr && count >= V && is_aligned<P>(from)) return load_whole<P>(from);
  return load_first<T, V>(from, from != nullptr ? count : 0);
}

/// Stores the first `count` of V elements.
template <class T, int V>
__device__ void store(const Pack<T, V>& pack, T* to, std::int64_t count) {
  using P = Pack<T, V>;
  if (count >= V && is_aligned<P>(to)) {
    return store_whole(pack, to);
  }
#pragma unroll
  for (int v = 0; v < V; ++v) {
    if (v < count) to[v] = pack.value[v];
  }
}

}  // namespace byzccl::kernels
