// SPDX-License-Identifier: MIT
// The representation of one row of y = W x, and the code that computes the row.

#pragma once

#include <byzccl/rule.hpp>
#include <cstdint>
#include <limits>

#include "kernels/device/elements.cuh"
#include "kernels/device/rows.hpp"

namespace byzccl::kernels {

/// One row y. If `divisor` is positive, y is the sum of the vectors divided once by it; otherwise y
/// is their weighted sum. y is then multiplied by `scale`. A row without vectors is zero and still
/// votes; an absent row does not vote and is +inf.
struct Mix {
  double divisor = 0;
  double scale = 1;
  std::int32_t count = 0;          ///< vectors of non-zero weight
  std::int32_t copies = 0;         ///< y is a bitwise copy of vector[0]
  std::int32_t absent = 0;         ///< an absent row has no vectors
  double weight[kMaxRows];         ///< [count]
  std::uint16_t vector[kMaxRows];  ///< [count] ascending; the previous output comes last
};

/// Computes V columns of y, starting at `column`. `rows.x` are the vectors. `aligned` means that V
/// columns of each can be loaded in one access.
template <class T, int V, class Table>
__device__ void form(const Table& rows, const Mix& mix, std::int64_t column, std::int64_t count,
                     bool aligned, Compute<T> (&y)[V]) {
  using C = Compute<T>;
  constexpr int kTogether = 4;  // loads in flight; the last vector is repeated as padding
  const bool plain = mix.divisor > 0 || mix.copies;
  const bool whole = aligned && count >= V;
  const int vectors = mix.count;
  // Start from -0, which changes no sum, even if the first term is -0.
  const C none = mix.absent ? std::numeric_limits<C>::infinity() : C(0);
#pragma unroll
  for (int v = 0; v < V; ++v) y[v] = vectors > 0 ? -C(0) : none;
  for (int k = 0; k < vectors; k += kTogether) {
    const auto vector = [&](int j) {
      return static_cast<const T*>(rows.x[mix.vector[k + j < vectors ? k + j : vectors - 1]]);
    };
    Pack<T, V> packs[kTogether];
    if (whole) {  // hoisted, or each load would wait for the previous one
#pragma unroll
      for (int j = 0; j < kTogether; ++j) packs[j] = load_whole<Pack<T, V>>(vector(j) + column);
    } else if (count >= V) {
#pragma unroll
      for (int j = 0; j < kTogether; ++j) packs[j] = load_unaligned<T, V>(vector(j) + column);
    } else {
#pragma unroll
      for (int j = 0; j < kTogether; ++j) packs[j] = load_first<T, V>(vector(j) + column, count);
    }
#pragma unroll
    for (int j = 0; j < kTogether; ++j) {
      if (k + j >= vectors) break;
      const C weight = plain ? C(1) : static_cast<C>(mix.weight[k + j]);
#pragma unroll
      for (int v = 0; v < V; ++v) y[v] = fused(weight, to_compute(packs[j].value[v]), y[v]);
    }
  }
  const C divisor = static_cast<C>(mix.divisor);
  const C scale = static_cast<C>(mix.scale);
#pragma unroll
  for (int v = 0; v < V; ++v) {
    if (mix.divisor > 1) y[v] = y[v] / divisor;
    if (mix.scale != 1) y[v] = y[v] * scale;
  }
}

}  // namespace byzccl::kernels
