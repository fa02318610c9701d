// SPDX-License-Identifier: MIT
// Attacks process the columns in blocks. They compute in float64, and round each output value once.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <span>
#include <valarray>
#include <vector>

namespace byzccl::attacks {

/// Vectors of one length and dtype, with any alignment.
using Vectors = std::span<const void* const>;
/// One value for each column of a block.
using Values = std::valarray<double>;

/// Consecutive columns, few enough that their sums stay in cache while the vectors are streamed.
struct Block {
  DType dtype;
  std::size_t begin;
  std::size_t count;

  /// Calls use(i, value) for each column i of this block of `vector`.
  template <class Use>
  void read(const void* vector, const Use& use) const {
    with_dtype(dtype, [&, first = begin, columns = count]<class T>(Type<T>) {
      for (std::size_t i = 0; i < columns; ++i) {
        T value;
        std::memcpy(&value, static_cast<const T*>(vector) + first + i, sizeof(T));
        use(i, static_cast<double>(widen(value)));
      }
    });
  }
  Values load(const void* vector) const;
  void store(const Values& values, void* vector) const;

  Values mean(Vectors x) const;
  /// The standard deviation, divided by the number of vectors.
  Values deviation(Vectors x, const Values& mean) const;
};

/// The blocks of d >= 0 columns, in ascending order.
std::vector<Block> blocks_of(std::int64_t d, DType dtype);

/// Returns sum + ||a - b||^2, adding one column after the other.
double add_squares(double sum, const Values& a, const Values& b);

}  // namespace byzccl::attacks
