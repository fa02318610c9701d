// SPDX-License-Identifier: MIT
// Arithmetic, comparisons and conversions. https://docs.nvidia.com/cuda/parallel-thread-execution

#include <algorithm>
#include <bit>
#include <chrono>
#include <cmath>
#include <cstdint>
#include <limits>

#include "ptx_on_cpu/lanes.hpp"
#include "ptx_on_cpu/operations.hpp"

namespace ptx_on_cpu {
namespace {

// The 16-bit floating-point types, implemented from their definitions.

/// Saves a call to std::ldexp(). The exponent must be that of a normal double.
double power_of_two(int exponent) {
  return std::bit_cast<double>(static_cast<std::uint64_t>(1023 + exponent) << 52);
}

template <int kExponentBits>
struct Small {
  static constexpr int kFraction = 15 - kExponentBits;
  static constexpr int kBias = (1 << (kExponentBits - 1)) - 1;
  static constexpr int kTop = (1 << kExponentBits) - 1;

  std::uint16_t bits = 0;

  Small() = default;
  /// Rounds to the nearest value, ties to even.
  explicit Small(double value) {
    const int sign = std::signbit(value) ? 0x8000 : 0;
    const double size = std::fabs(value);
    if (std::isnan(size)) {
      bits = 0x7fff;
      return;
    }
    const int exponent = size == 0 ? 1 - kBias : std::max(std::ilogb(size), 1 - kBias);
    // The value in units of the last place. A carry propagates into the exponent.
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

using std::int16_t, std::int32_t, std::int64_t;
using std::uint16_t, std::uint32_t, std::uint64_t, std::uint8_t;

/// A predicate has its value in the lowest bit.
struct Predicate {
  uint8_t bits;
  operator bool() const { return bits & 1; }
};

template <class T>
void add_moves(Table& table, const std::string& type) {
  table["mov." + type] = lanewise<T>([](T a) { return a; });
  table["selp." + type] =
      lanewise<T, T, Predicate>([](T a, T b, Predicate p) { return p ? a : b; });
}

template <class T>
void add_bits(Table& table, const std::string& type) {
  constexpr unsigned kBits = 8 * sizeof(T);
  table["and." + type] = lanewise<T, T>([](T a, T b) { return static_cast<T>(a & b); });
  table["or." + type] = lanewise<T, T>([](T a, T b) { return static_cast<T>(a | b); });
  table["xor." + type] = lanewise<T, T>([](T a, T b) { return static_cast<T>(a ^ b); });
  table["not." + type] = lanewise<T>([](T a) { return static_cast<T>(~a); });
  table["shl." + type] = lanewise<T, uint32_t>(
      [](T a, uint32_t b) { return b < kBits ? static_cast<T>(uint64_t{a} << b) : T{0}; });
  table["clz." + type] = lanewise<T>([](T a) { return std::countl_zero(a); });
  table["popc." + type] = lanewise<T>([](T a) { return std::popcount(a); });
  // Inserts the low `count` bits of a into b, starting at bit `first`.
  table["bfi." + type] =
      lanewise<T, T, uint32_t, uint32_t>([](T a, T b, uint32_t first, uint32_t count) {
        const T mask =
            static_cast<T>((count < 64 ? (uint64_t{1} << count) - 1 : ~uint64_t{0}) << first);
        return static_cast<T>((b & ~mask) | (uint64_t{a} << first & mask));
      });
}

template <class T>
void add_integers(Table& table, const std::string& type) {
  using U = std::make_unsigned_t<T>;
  constexpr uint32_t kBits = 8 * sizeof(T);
  table["add." + type] = lanewise<U, U>([](U a, U b) { return static_cast<T>(a + b); });
  table["sub." + type] = lanewise<U, U>([](U a, U b) { return static_cast<T>(a - b); });
  table["mul.lo." + type] =
      lanewise<U, U>([](U a, U b) { return static_cast<T>(uint64_t{a} * uint64_t{b}); });
  table["mad.lo." + type] = lanewise<U, U, U>(
      [](U a, U b, U c) { return static_cast<T>(uint64_t{a} * uint64_t{b} + c); });
  table["neg." + type] = lanewise<U>([](U a) { return static_cast<T>(U{0} - a); });
  table["abs." + type] = lanewise<T>([](T a) { return a < 0 ? static_cast<T>(-a) : a; });
  // PTX does not define division by 0. Here it gives all ones.
  table["div." + type] = lanewise<T, T>(
      [](T a, T b) { return b == 0 ? static_cast<T>(~T{0}) : static_cast<T>(a / b); });
  table["rem." + type] =
      lanewise<T, T>([](T a, T b) { return b == 0 ? a : static_cast<T>(a % b); });
  table["min." + type] = lanewise<T, T>([](T a, T b) { return std::min(a, b); });
  table["max." + type] = lanewise<T, T>([](T a, T b) { return std::max(a, b); });
  table["shr." + type] = lanewise<T, uint32_t>(
      [](T a, uint32_t b) { return static_cast<T>(a >> std::min(b, kBits - 1) >> (b >= kBits)); });
  if constexpr (sizeof(T) < 8) {
    using Wide = std::conditional_t<sizeof(T) == 4, int64_t, int32_t>;
    using Result = std::conditional_t<std::is_signed_v<T>, Wide, std::make_unsigned_t<Wide>>;
    table["mul.wide." + type] =
        lanewise<T, T>([](T a, T b) { return static_cast<Result>(Result{a} * Result{b}); });
  }
}

template <class T>
void add_floats(Table& table, const std::string& type) {
  table["add.rn." + type] = lanewise<T, T>([](T a, T b) { return a + b; });
  table["sub.rn." + type] = lanewise<T, T>([](T a, T b) { return a - b; });
  table["mul.rn." + type] = lanewise<T, T>([](T a, T b) { return a * b; });
  table["fma.rn." + type] = lanewise<T, T, T>([](T a, T b, T c) { return std::fma(a, b, c); });
  table["div.rn." + type] = lanewise<T, T>([](T a, T b) { return a / b; });
  table["rcp.rn." + type] = lanewise<T>([](T a) { return 1 / a; });
  table["sqrt.rn." + type] = lanewise<T>([](T a) { return std::sqrt(a); });
  table["neg." + type] = lanewise<T>([](T a) { return -a; });
  table["abs." + type] = lanewise<T>([](T a) { return std::fabs(a); });
}

/// If one operand is NaN, the result is the other one. -0 counts as less than +0.
struct Lower {
  template <class T>
  T operator()(T a, T b) const {
    if (std::isnan(a)) return b;
    return b < a || (a == b && std::signbit(b)) ? b : a;
  }
};
struct Higher {
  template <class T>
  T operator()(T a, T b) const {
    if (std::isnan(a)) return b;
    return b > a || (a == b && !std::signbit(b)) ? b : a;
  }
};

/// Applies F to each of the two 16-bit values in a 32-bit register.
template <class H, class F>
struct Both {
  template <class... A>
  uint32_t operator()(A... operands) const {
    const auto one = [&](int shift) {
      const auto value = [&](uint32_t pair) {
        H half;
        half.bits = static_cast<uint16_t>(pair >> shift);
        return static_cast<double>(half);
      };
      return uint32_t{H(F()(value(operands)...)).bits} << shift;
    };
    return one(0) | one(16);
  }
};
struct MultiplyAdd {
  double operator()(double a, double b, double c) const { return std::fma(a, b, c); }
};

template <class H>
void add_pairs(Table& table, const std::string& type) {
  table["min." + type] = lanewise<uint32_t, uint32_t>(Both<H, Lower>());
  table["max." + type] = lanewise<uint32_t, uint32_t>(Both<H, Higher>());
  table["fma.rn." + type] = lanewise<uint32_t, uint32_t, uint32_t>(Both<H, MultiplyAdd>());
}

template <class T>
void add_comparisons(Table& table, const std::string& type) {
  const auto add = [&]<class F>(const std::string& name, F) {
    table["setp." + name + "." + type] =
        lanewise<T, T>([](T a, T b) { return uint8_t{F()(a, b)}; });
    if constexpr (std::is_floating_point_v<T>) {  // unordered variants: also true for NaN
      table["setp." + name + "u." + type] = lanewise<T, T>(
          [](T a, T b) { return uint8_t{std::isnan(a) || std::isnan(b) || F()(a, b)}; });
    }
  };
  add("eq", [](T a, T b) { return a == b; });
  add("ne", [](T a, T b) { return a < b || a > b; });
  add("lt", [](T a, T b) { return a < b; });
  add("le", [](T a, T b) { return a <= b; });
  add("gt", [](T a, T b) { return a > b; });
  add("ge", [](T a, T b) { return a >= b; });
}

template <class From>
void add_conversions(Table& table, const std::string& type) {
  const auto add = [&]<class To>(To, const std::string& to) {
    const std::string rounds = std::is_floating_point_v<To> && (!std::is_floating_point_v<From> ||
                                                                sizeof(To) < sizeof(From))
                                   ? "rn."
                                   : "";
    table["cvt." + rounds + to + "." + type] =
        lanewise<From>([](From a) { return static_cast<To>(a); });
  };
  if constexpr (std::is_integral_v<From>) {
    add(int16_t{}, "s16"), add(int32_t{}, "s32"), add(int64_t{}, "s64");
    add(uint16_t{}, "u16"), add(uint32_t{}, "u32"), add(uint64_t{}, "u64");
  }
  add(0.0f, "f32"), add(0.0, "f64");
}

template <class H>
void add_half_conversions(Table& table, const std::string& type) {
  table["cvt.f32." + type] = lanewise<uint16_t>([](uint16_t bits) {
    H half;
    half.bits = bits;
    return static_cast<float>(static_cast<double>(half));
  });
  table["cvt.rn." + type + ".f32"] = lanewise<float>([](float a) { return H(double{a}).bits; });
  table["cvt.rn." + type + "x2.f32"] = lanewise<float, float>([](float high, float low) {
    return uint32_t{H(double{high}).bits} << 16 | H(double{low}).bits;
  });
}

Table make_table() {
  Table table;
  const auto add_integer = [&]<class T>(T, const std::string& type) {
    add_moves<T>(table, type);
    add_integers<T>(table, type);
    add_comparisons<T>(table, type);
    add_conversions<T>(table, type);
  };
  add_integer(int16_t{}, "s16");
  add_integer(uint16_t{}, "u16");
  add_integer(int32_t{}, "s32");
  add_integer(uint32_t{}, "u32");
  add_integer(int64_t{}, "s64");
  add_integer(uint64_t{}, "u64");
  add_conversions<int8_t>(table, "s8");
  table["mul.hi.s32"] = lanewise<int32_t, int32_t>(
      [](int32_t a, int32_t b) { return static_cast<int32_t>(int64_t{a} * b >> 32); });
  table["mul.hi.u64"] = lanewise<uint64_t, uint64_t>([](uint64_t a, uint64_t b) {
    __extension__ using Wide = unsigned __int128;
    return static_cast<uint64_t>(Wide{a} * b >> 64);
  });
  const auto add_float = [&]<class T>(T, const std::string& type) {
    add_moves<T>(table, type);
    add_floats<T>(table, type);
    add_comparisons<T>(table, type);
    add_conversions<T>(table, type);
    table["min." + type] = lanewise<T, T>(Lower());
    table["max." + type] = lanewise<T, T>(Higher());
    table["setp.nan." + type] =
        lanewise<T, T>([](T a, T b) { return uint8_t{std::isunordered(a, b)}; });
    table["setp.num." + type] =
        lanewise<T, T>([](T a, T b) { return uint8_t{!std::isunordered(a, b)}; });
  };
  add_float(0.0f, "f32");
  add_float(0.0, "f64");
  table["cvt.rzi.u32.f32"] = lanewise<float>([](float a) {
    return std::isnan(a) ? 0u : static_cast<uint32_t>(std::clamp<double>(a, 0, UINT32_MAX));
  });
  // PTX clamps to the range of the integer, and converts a NaN from f64 to the lowest one.
  table["cvt.rzi.s32.f64"] = lanewise<double>([](double a) {
    using Limits = std::numeric_limits<int32_t>;
    if (std::isnan(a)) return Limits::min();
    return static_cast<int32_t>(std::clamp<double>(a, Limits::min(), Limits::max()));
  });
  const auto add_untyped = [&]<class T>(T, const std::string& type) {
    add_moves<T>(table, type);
    add_bits<T>(table, type);
    add_comparisons<T>(table, type);
  };
  add_untyped(uint8_t{}, "pred");
  add_untyped(uint16_t{}, "b16");
  add_untyped(uint32_t{}, "b32");
  add_untyped(uint64_t{}, "b64");
  for (const char* type : {"b16", "b32", "b64"}) {
    table["shr." + std::string(type)] = table["shr.u" + std::string(type + 1)];
  }
  add_pairs<Half>(table, "f16x2");
  add_pairs<BrainHalf>(table, "bf16x2");
  add_half_conversions<Half>(table, "f16");
  add_half_conversions<BrainHalf>(table, "bf16");
  add_exchanges(table);
  // Every address is a host address, so it is the same in every state space.
  for (const char* name : {"cvta.to.global.u64", "cvta.to.shared.u64", "cvta.shared.u64",
                           "cvta.global.u64", "cvta.param.u64"}) {
    table[name] = table["mov.u64"];
  }
  table["globaltimer"] = [](const Instruction& in, Warp& warp, Lanes lanes) {
    const auto now = std::chrono::steady_clock::now().time_since_epoch();
    for_each(lanes, [&](int lane) {
      warp[in.operand[0]][lane] = static_cast<Word>(std::chrono::nanoseconds(now).count());
    });
  };
  return table;
}

}  // namespace

Operation find_arithmetic(const std::string& name) {
  static const Table table = make_table();
  const auto known = table.find(name);
  return known == table.end() ? nullptr : known->second;
}

}  // namespace ptx_on_cpu
