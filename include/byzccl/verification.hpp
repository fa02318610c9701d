// SPDX-License-Identifier: MIT
// The measurements with which the LibTorch extension verifies an operator. The host and the CUDA
// kernels share this code. Programs use byzccl::torch::Verifier instead.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>
#include <limits>
#include <span>
#include <type_traits>

struct CUstream_st;

namespace byzccl::verification {

inline constexpr double kInfinity = std::numeric_limits<double>::infinity();

template <class T>
BYZCCL_HD constexpr T absolute(T x) {
  return x < 0 ? -x : x;
}

/// Two dense arrays that should be equal, except that each `period` elements of y are rotated by
/// `offset`. There are fewer than 2^31 elements.
struct Arrays {
  const void* x = nullptr;
  const void* y = nullptr;
  std::uint32_t count = 0;
  std::uint32_t period = 1;
  std::uint32_t offset = 0;
  bool has_bytes = false;  ///< The elements are bytes, and `dtype` does not apply.
  DType dtype = DType::kFloat32;
  double relative = 0;  ///< the share of an element's magnitude that rounding explains

  BYZCCL_HD std::uint32_t index_in_y(std::uint32_t i) const {
    if (offset == 0) return i;
    return i % period + offset < period ? i + offset : i + offset - period;
  }

  /// Calls f(Type<T>{}) with the type of the elements.
  template <class F>
  void with_type(F&& f) const {
    has_bytes ? f(Type<std::uint8_t>{}) : with_dtype(dtype, f);
  }
};

/// How two arrays differ. All NaNs are equal.
struct Difference {
  /// The largest difference beyond Arrays::relative. It is infinite if only one value is finite.
  double excess = 0;
  double x = 0, y = 0;           ///< the two values with that excess
  double magnitude = 0;          ///< the largest finite magnitude that both values of a pair reach
  std::uint32_t index = 0;       ///< of `x`
  std::uint32_t different = 0;   ///< a number of elements
  std::uint64_t not_finite = 0;  ///< the number of pairs in which neither value is finite

  BYZCCL_HD Difference operator+(const Difference& other) const {
    Difference sum = different == 0 || other.excess > excess ? other : *this;
    sum.magnitude = magnitude > other.magnitude ? magnitude : other.magnitude;
    sum.different = different + other.different;
    sum.not_finite = not_finite + other.not_finite;
    return sum;
  }
};

template <class T>
BYZCCL_HD Compute<T> element(const void* array, std::int64_t i) {
  if constexpr (std::is_integral_v<T>) {
    return static_cast<const T*>(array)[i];
  } else {
    return widen(static_cast<const T*>(array)[i]);
  }
}

/// Compares the elements first, first + stride, and so on.
template <class T>
BYZCCL_HD Difference compare_elements(const Arrays& arrays, std::uint32_t first,
                                      std::uint32_t stride) {
  using C = Compute<T>;
  constexpr std::uint32_t kInFlight = 8;  // A GPU needs several loads for each wait.
  constexpr auto kBeyond = static_cast<C>(kInfinity);
  Difference found;
  C magnitude = 0;
  for (; first < arrays.count; first += kInFlight * stride) {
    C xs[kInFlight], ys[kInFlight];
    for (std::uint32_t k = 0; k < kInFlight; ++k) {
      const std::uint32_t i = first + k * stride;
      xs[k] = i < arrays.count ? element<T>(arrays.x, i) : 0;
      ys[k] = i < arrays.count ? element<T>(arrays.y, arrays.index_in_y(i)) : 0;
    }
    for (std::uint32_t k = 0; k < kInFlight; ++k) {
      const C x = xs[k], y = ys[k];
      const bool has_x = absolute(x) < kBeyond, has_y = absolute(y) < kBeyond;
      const C smaller = has_x && !(absolute(y) < absolute(x)) ? absolute(x) : absolute(y);
      if (!has_x && !has_y) {
        ++found.not_finite;
      } else if (smaller > magnitude) {
        magnitude = smaller;
      }
      if (x == y || (x != x && y != y)) continue;
      double excess = has_x == has_y ? 0 : kInfinity;
      if (has_x && has_y) excess = absolute(double{x} - double{y}) - arrays.relative * smaller;
      found = found + Difference{excess > 0 ? excess : 0, x, y, 0, first + k * stride, 1, 0};
    }
  }
  found.magnitude = magnitude;
  return found;
}

/// A batch of matrices with their strides, in elements.
struct Matrices {
  const void* data = nullptr;
  std::int64_t batch = 0, row = 0, column = 0;

  template <class T>
  BYZCCL_HD double at(std::int64_t b, std::int64_t i, std::int64_t j) const {
    return element<T>(data, b * batch + i * row + j * column);
  }
};

/// result = alpha a b + beta c, for a [batches, rows, depth] and b [batches, depth, columns].
/// The result is dense, and c is not read if beta is 0.
struct Product {
  Matrices a, b, c, result;
  std::int64_t batches = 1, rows = 1, columns = 1, depth = 1;
  double alpha = 1, beta = 0;
  DType dtype = DType::kFloat32;
  std::uint64_t seed = 0;  ///< chooses the samples
};

/// The number of consecutive parts in which the terms of an element are added.
inline constexpr int kParts = 64;

/// One element of a product in float64, and the sums that bound its rounding error.
struct Reference {
  double computed = 0;  ///< what the operator has returned
  double sum = 0;
  double parts = 0;       ///< the sum of the magnitudes of the partial sums
  double magnitudes = 0;  ///< the sum of the magnitudes of the terms
  double squares = 0;     ///< the sum of their squares
  double denormal = 0;    ///< like `magnitudes`, for terms whose factor may be flushed to zero

  BYZCCL_HD Reference operator+(const Reference& other) const {
    return {computed + other.computed,     sum + other.sum,         parts + other.parts,
            magnitudes + other.magnitudes, squares + other.squares, denormal + other.denormal};
  }
};

/// Returns one of the kParts summands of a sample's Reference. Sample 0 is the element in which
/// `difference` is largest, and is zero if nothing differs. The others are pseudorandom.
template <class T>
BYZCCL_HD Reference reference_part(const Product& p, const Difference& difference, int sample,
                                   int part) {
  Reference found;
  std::int64_t index = difference.index;
  if (sample > 0) {
    std::uint64_t bits = (p.seed + static_cast<std::uint64_t>(sample)) * 0x9e3779b97f4a7c15u;
    bits = (bits ^ bits >> 32) * 0x9e3779b97f4a7c15u;
    index = static_cast<std::int64_t>(bits >> 24) % (p.batches * p.rows * p.columns);
  } else if (difference.different == 0) {
    return found;
  }
  const std::int64_t b = p.batches > 1 ? index / p.result.batch % p.batches : 0;
  const std::int64_t i = p.rows > 1 ? index / p.result.row % p.rows : 0;
  const std::int64_t j = p.columns > 1 ? index / p.result.column % p.columns : 0;
  for (std::int64_t k = p.depth * part / kParts; k < p.depth * (part + 1) / kParts; ++k) {
    const double x = p.a.at<T>(b, i, k), y = p.b.at<T>(b, k, j), term = p.alpha * (x * y);
    found.sum += term;
    found.magnitudes += absolute(term);
    found.squares += term * term;
    if (absolute(x) < 0x1p-126 || absolute(y) < 0x1p-126) found.denormal += absolute(term);
  }
  found.parts = absolute(found.sum);
  if (part > 0) return found;
  const double added = p.beta == 0 ? 0 : p.beta * p.c.at<T>(b, i, j), size = absolute(added);
  return found + Reference{p.result.at<T>(b, i, j), added, size, size, added * added, 0};
}

/// Two arrays that are not empty, and the place for their difference.
struct Compared {
  Arrays arrays;
  Difference* out = nullptr;
};

/// A copy of fewer than 2^31 bytes, in which each `period` bytes are rotated by `offset`.
struct Copy {
  const void* from = nullptr;
  void* to = nullptr;
  std::uint32_t bytes = 0;  ///< a positive multiple of `period`
  std::uint32_t period = 1;
  std::uint32_t offset = 0;
  std::uint64_t flipped = 0;  ///< The bits to invert in 8 bytes. They repeat with each element.
};

/// The number of Differences that cuda::compare() needs as scratch memory.
inline constexpr int kScratch = 1024;

}  // namespace byzccl::verification

namespace byzccl::cuda {

/// Enqueues the comparison of two arrays that are not empty. All pointers are in device memory.
/// @throws CudaError
void compare(const verification::Arrays& arrays, verification::Difference* scratch,
             verification::Difference* out, CUstream_st* stream);

/// Enqueues many comparisons in few launches. Each `out` may also be in pinned host memory.
/// @throws CudaError
void compare_all(std::span<const verification::Compared> pairs, verification::Difference* scratch,
                 CUstream_st* stream);

/// Enqueues many copies in few launches. No copy may write what another one reads or writes.
/// @throws CudaError
void copy_all(std::span<const verification::Copy> copies, CUstream_st* stream);

/// Enqueues the computation of out [samples], as reference_part() defines them.
/// @throws CudaError
void compute_references(const verification::Product& product,
                        const verification::Difference* difference, int samples,
                        verification::Reference* out, CUstream_st* stream);

}  // namespace byzccl::cuda
