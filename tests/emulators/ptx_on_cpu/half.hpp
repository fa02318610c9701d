// SPDX-License-Identifier: MIT
// The 16-bit floating-point types, implemented from their definitions.

#pragma once

#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>

namespace ptx_on_cpu {

/// Saves a call to std::ldexp(). The exponent must be that of a normal double.
inline double power_of_two(int exponent) {
  return std::bit_cast<double>(static_cast<std::uint64_t>(1023 + exponent) << 52);
}

template <int kExponentBits>
struct Small {
  static constexpr int kFraction = 15 - kExponentBits;
  static constexpr int kBias = (1 << (kExponentBits - 1)) - 1;
  static constexpr int kTop = (1 << kExponentBits) - 1;

  std::uint16_t bits = 0;

  Small() = default;
  /// To the nearest, ties to even.
  explicit Small(double value) {
    const int sign = std::signbit(value) ? 0x8000 : 0;
    const double size = std::fabs(value);
    if (std::isnan(size)) {
      bits = 0x7fff;
      return;
    }
    const int exponent = size == 0 ? 1 - kBias : std::max(std::ilogb(size), 1 - kBias);
    // In units of the last place; a carry goes into the exponent by itself.
    const double units = std::nearbyint(std::ldexp(size, kFraction - exponent));
    const bool normal = units >= (1 << kFraction);
    const double whole = units + (normal ? (exponent + kBias - 1) * double{1 << kFraction} : 0);
    const int infinity = kTop << kFraction;
    bits =
        static_cast<std::uint16_t>(sign | (whole >= infinity ? infinity : static_cast<int>(whole)));
  }

  explicit operator double() const {
    const int exponent = bits >> kFraction & kTop;
    const int fraction = bits & ((1 << kFraction) - 1);
    double size = (fraction + (exponent > 0 ? 1 << kFraction : 0)) *
                  power_of_two(std::max(exponent, 1) - kBias - kFraction);
    if (exponent == kTop) {
      size = fraction > 0 ? std::numeric_limits<double>::quiet_NaN()
                          : std::numeric_limits<double>::infinity();
    }
    return bits & 0x8000 ? -size : size;
  }
};

using Half = Small<5>;
using BrainHalf = Small<8>;

}  // namespace ptx_on_cpu
