// SPDX-License-Identifier: MIT
// The CPU version of kernels/update_guard.cu.

#include <algorithm>
#include <byzccl/update_guard.hpp>
#include <cmath>
#include <cstddef>
#include <cstring>

#include "csrc/device/cpu/loops.hpp"

namespace byzccl {
namespace {

/// The compiler vectorizes this loop, because it compares integers.
template <class T>
std::int64_t largest_in(const void* x, std::int64_t begin, std::int64_t end) {
  using Bits = rules::MagnitudeBits<T>;
  Bits largest = 0;
  for (std::int64_t i = begin; i < end; ++i) {
    Bits bits = 0;
    std::memcpy(&bits, static_cast<const std::byte*>(x) + i * sizeof bits, sizeof bits);
    largest = std::max(largest, static_cast<Bits>(bits & rules::kWithoutSign<T>));
  }
  return rules::widen_magnitude<T>(largest);
}

}  // namespace

std::vector<double> largest_magnitudes(std::span<const VectorView> vectors) {
  constexpr std::int64_t kPieceSize = 1 << 16;
  struct Piece {
    std::size_t vector;
    std::int64_t begin, largest;
  };
  std::vector<Piece> pieces;
  std::int64_t elements = 0;
  for (std::size_t i = 0; i < vectors.size(); ++i) {
    for (std::int64_t at = 0; at < vectors[i].d; at += kPieceSize) pieces.push_back({i, at, 0});
    elements += vectors[i].d;
  }
  cpu::parallel(std::ssize(pieces), elements, [&](std::int64_t item) {
    Piece& piece = pieces[item];
    const VectorView& vector = vectors[piece.vector];
    piece.largest = with_dtype(vector.dtype, [&]<class T>(Type<T>) {
      return largest_in<T>(vector.x, piece.begin, std::min(vector.d, piece.begin + kPieceSize));
    });
  });
  std::vector<double> largest(vectors.size());
  for (const Piece& piece : pieces) {
    double& own = largest[piece.vector];
    own = std::bit_cast<double>(std::max(std::bit_cast<std::int64_t>(own), piece.largest));
  }
  return largest;
}

void guard_update(std::span<const GradientView> gradients, GuardCounts& counts,
                  GuardOptions options) {
  if (options.found_inf != nullptr && *options.found_inf != 0) return;
  std::vector<VectorView> vectors;
  vectors.reserve(gradients.size());
  for (const auto& [x, d, dtype] : gradients) vectors.push_back({x, d, dtype});
  const std::vector<double> largest = largest_magnitudes(vectors);
  bool has_non_finite = false;
  for (std::size_t i = 0; i < gradients.size(); ++i) {
    if (std::isfinite(largest[i])) continue;
    has_non_finite = true;
    const auto& [x, d, dtype] = gradients[i];
    if (options.enforce) std::memset(x, 0, d * size_of(dtype));
  }
  const bool are_most_zero = 2 * std::ranges::count(largest, 0.0) > std::ssize(largest);
  counts.add(options.begins_update, has_non_finite, are_most_zero);
}

}  // namespace byzccl
