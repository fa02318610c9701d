// SPDX-License-Identifier: MIT
// Helpers for tests of attacks: crafted vectors as float64 values.

#pragma once

#include <byzccl/attack.hpp>
#include <cmath>
#include <string>
#include <vector>

#include "support/errors.hpp"
#include "support/stack.hpp"
#include "support/vectors.hpp"

namespace byzccl::test {

inline constexpr AttackContext kContext{.n = 7, .f = 2, .step = 5, .rank = 6};

/// The vector that craft() makes from `honest`, whose values must be exact in the dtype.
inline std::vector<double> sent(const std::string& attack, const Matrix& honest, DType dtype,
                                const AttackContext& context = kContext) {
  const Packed packed(honest, dtype);
  std::vector<std::byte> out(honest[0].size() * size_of(dtype));
  craft(Attack::parse(attack), packed.rows(), static_cast<std::int64_t>(honest[0].size()), dtype,
        context, out.data());
  return unpack(out, dtype);
}

/// The message with which craft() refuses float32 vectors, or those of `dtype`; "" if it does not.
inline std::string refusal(const std::string& attack, const Matrix& honest,
                           const AttackContext& context = kContext, DType dtype = DType::kFloat32) {
  return message_of<InvalidArgument>([&] { sent(attack, honest, dtype, context); });
}

/// Honest vectors of 5 ranks; 2500 columns are more than one block.
inline Matrix honest_vectors(DType dtype, int d = 2500, Family family = Family::kOffset) {
  Random random(11);
  return draw(family, 5, 0, d, dtype, random).x;
}

struct Moments {
  std::vector<double> mean, deviation;
};

/// The mean and standard deviation of each column.
inline Moments moments(const Matrix& x) {
  Moments m;
  for (std::size_t c = 0; c < x[0].size(); ++c) {
    double sum = 0;
    for (const auto& row : x) sum += row[c];
    const double mean = sum / static_cast<double>(x.size());
    double squares = 0;
    for (const auto& row : x) squares += (row[c] - mean) * (row[c] - mean);
    m.mean.push_back(mean);
    m.deviation.push_back(std::sqrt(squares / static_cast<double>(x.size())));
  }
  return m;
}

}  // namespace byzccl::test
