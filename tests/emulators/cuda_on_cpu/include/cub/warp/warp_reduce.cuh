// SPDX-License-Identifier: MIT
// cub::WarpReduce on the CPU.

#pragma once

#include <cub/warp/shuffle.hpp>

namespace cub {

template <class T>
class WarpReduce {
 public:
  struct TempStorage {};

  explicit WarpReduce(TempStorage& /*storage*/) {}

  /// Only lane 0 gets a valid result.
  template <class Op>
  T Reduce(T value, Op op) {
    for (int distance = 1; distance < 32; distance *= 2) {
      T other;
      shuffle_words(value, distance, other);
      value = op(value, other);
    }
    return value;
  }
};

}  // namespace cub
