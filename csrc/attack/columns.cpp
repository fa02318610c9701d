// SPDX-License-Identifier: MIT
#include "csrc/attack/columns.hpp"

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>

namespace byzccl::attacks {
namespace {

// Rounds to odd, so that a later rounding to a 16-bit type suffers no double rounding.
float odd_float(double x) {
  const float nearest = static_cast<float>(x);
  if (std::isnan(x) || static_cast<double>(nearest) == x) return nearest;
  const bool beyond = std::fabs(static_cast<double>(nearest)) > std::fabs(x);
  const std::uint32_t truncated = std::bit_cast<std::uint32_t>(nearest) - (beyond ? 1u : 0u);
  return std::bit_cast<float>(truncated | 1u);
}

template <class T>
T round_once(double x) {
  if constexpr (sizeof(T) == 2) {
    return narrow<T>(odd_float(x));
  } else {
    return static_cast<T>(x);
  }
}

}  // namespace

Values Block::load(const void* vector) const {
  Values values(count);
  read(vector, [&](std::size_t i, double value) { values[i] = value; });
  return values;
}

void Block::store(const Values& values, void* vector) const {
  with_dtype(dtype, [&]<class T>(Type<T>) {
    T* to = static_cast<T*>(vector) + begin;
    for (const double value : values) {
      const T rounded = round_once<T>(value);
      std::memcpy(to++, &rounded, sizeof(T));
    }
  });
}

Values Block::mean(Vectors x) const {
  Values sum(count);
  for (const void* vector : x) {
    read(vector, [&](std::size_t i, double value) { sum[i] += value; });
  }
  sum /= static_cast<double>(x.size());
  return sum;
}

Values Block::deviation(Vectors x, const Values& mean) const {
  Values sum(count);
  for (const void* vector : x) {
    read(vector,
         [&](std::size_t i, double value) { sum[i] += (value - mean[i]) * (value - mean[i]); });
  }
  return std::sqrt(sum / static_cast<double>(x.size()));
}

std::vector<Block> blocks_of(std::int64_t d, DType dtype) {
  constexpr std::size_t kColumns = 1024;
  const auto end = static_cast<std::size_t>(d);
  std::vector<Block> blocks;
  for (std::size_t begin = 0; begin < end; begin += kColumns) {
    blocks.push_back({dtype, begin, std::min(kColumns, end - begin)});
  }
  return blocks;
}

double add_squares(double sum, const Values& a, const Values& b) {
  for (std::size_t i = 0; i < a.size(); ++i) sum += (a[i] - b[i]) * (a[i] - b[i]);
  return sum;
}

}  // namespace byzccl::attacks
