// SPDX-License-Identifier: MIT
// The fingerprints with which the LibTorch extension verifies a collective. The host and the CUDA
// kernels share this code. Programs use byzccl::torch::Verifier instead.
//
// A vector is cut into kCells consecutive cells. Each has the digest of rules/digest.hpp, taken
// element by element so that a vector may be split anywhere, and a sketch of one value in float64.

#pragma once

#include <bit>
#include <byzccl/dtype.hpp>
#include <byzccl/rules/digest.hpp>
#include <byzccl/rules/message_digest.hpp>
#include <cstdint>
#include <type_traits>

struct CUstream_st;

namespace byzccl::verification {

inline constexpr int kCells = 16;

struct Cell {
  std::uint64_t digest = 0;
  double sum = 0;      ///< Each element has a random sign, which depends on its position.
  double squares = 0;  ///< the squared norm

  BYZCCL_HD Cell operator+(const Cell& other) const {
    return {digest + other.digest, sum + other.sum, squares + other.squares};
  }
};

/// The fingerprints of a vector's pieces add up to that of the vector.
struct Fingerprint {
  Cell cells[kCells];
};

/// The elements [first, first + count) of a vector.
struct Piece {
  const void* x = nullptr;  ///< points to element `first`
  std::int64_t count = 0;
  std::int64_t first = 0;
  std::int64_t cell_size = 1;  ///< The vector has at most kCells times as many elements.
  std::uint64_t seed = 0;
  /// If it is 1, 2, 4 or 8, the elements are signed integers, and `dtype` does not apply.
  int integer_bytes = 0;
  DType dtype = DType::kFloat32;

  /// The piece must not be empty.
  BYZCCL_HD int first_cell() const { return static_cast<int>(first / cell_size); }
  BYZCCL_HD int cells() const {
    return static_cast<int>((first + count - 1) / cell_size) + 1 - first_cell();
  }

  /// Calls f(Type<T>{}) with the type of the elements.
  template <class F>
  void with_type(F&& f) const {
    if (integer_bytes == 1) return f(Type<std::int8_t>{});
    if (integer_bytes == 2) return f(Type<std::int16_t>{});
    if (integer_bytes == 4) return f(Type<std::int32_t>{});
    if (integer_bytes == 8) return f(Type<std::int64_t>{});
    with_dtype(dtype, f);
  }
};

/// All NaNs have the same digest, because a sum need not keep their payloads.
template <class T>
BYZCCL_HD Cell cell_of_element(T x, std::uint64_t key) {
  double value = 0;
  std::uint64_t bits = 0;
  if constexpr (std::is_integral_v<T>) {
    value = static_cast<double>(x);
    bits = static_cast<std::make_unsigned_t<T>>(x);
  } else {
    value = widen(x);
    bits = value == value ? std::bit_cast<std::uint64_t>(value) : ~std::uint64_t{0};
  }
  const auto term = std::bit_cast<double>(std::bit_cast<std::uint64_t>(value) ^ (key >> 63 << 63));
  return {rules::digest_term(bits ^ key, 0), term, value * value};
}

/// Adds up the piece's elements number `offset`, `offset + stride` and so on within one cell.
template <class T>
BYZCCL_HD Cell add_elements(const Piece& piece, int cell, std::int64_t offset,
                            std::int64_t stride) {
  constexpr int kInFlight = 4;  // A GPU needs several loads for each wait.
  const std::int64_t begin = cell * piece.cell_size - piece.first, next = begin + piece.cell_size;
  const std::int64_t end = next < piece.count ? next : piece.count;
  Cell sum;
  for (std::int64_t i = (begin > 0 ? begin : 0) + offset; i < end; i += kInFlight * stride) {
    T x[kInFlight];
    for (int k = 0; k < kInFlight; ++k) {
      x[k] = i + k * stride < end ? static_cast<const T*>(piece.x)[i + k * stride] : T{};
    }
    for (int k = 0; k < kInFlight; ++k) {
      if (i + k * stride >= end) continue;
      const auto position = static_cast<std::uint64_t>(piece.first + i + k * stride);
      sum = sum + cell_of_element(x[k], rules::draw(piece.seed, position));
    }
  }
  return sum;
}

/// Adds a piece in host memory to `out`.
void add_fingerprint(const Piece& piece, Fingerprint& out);

/// The number of Cells that cuda::add_fingerprint() needs as scratch memory.
inline constexpr int kScratchCells = 1024;

}  // namespace byzccl::verification

namespace byzccl::cuda {

/// Enqueues the addition of a piece to `out`. All pointers are in device memory.
/// @throws CudaError
void add_fingerprint(const verification::Piece& piece, verification::Cell* scratch,
                     verification::Fingerprint* out, CUstream_st* stream);

}  // namespace byzccl::cuda
