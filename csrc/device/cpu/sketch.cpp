// SPDX-License-Identifier: MIT
#include "csrc/device/cpu/sketch.hpp"

#include <algorithm>
#include <array>
#include <cstring>
#include <type_traits>
#include <vector>

#include "csrc/device/cpu/float_mode.hpp"
#include "csrc/device/cpu/loops.hpp"
#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/device/cpu/sketch.cpp"
#include <hwy/foreach_target.h>

#include "csrc/device/cpu/elements-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::cpu::HWY_NAMESPACE {

inline constexpr std::size_t kValues = rules::kSketchValues;
inline constexpr std::size_t kWords = rules::kSignWords;
/// The prefetch distance within a row, in elements.
template <class T>
inline constexpr std::size_t kAhead = 2048 / sizeof(T);

/// Adds a whole row to sums [2 kValues], from its offset on, and returns its squared norm.
template <class T>
HWY_INLINE double add_row(const T* HWY_RESTRICT x, std::uint64_t seed, std::int64_t row,
                          Compute<T>* HWY_RESTRICT sums) {
  using C = Compute<T>;
  using Bits = std::conditional_t<sizeof(C) == 8, std::uint64_t, std::uint32_t>;
  const Lanes<C> tag;
  const Lanes<Bits> bits;
  constexpr std::size_t kLanes = lane_count<C>();
  constexpr std::size_t kChains = 4;  // independent accumulators, to hide the FMA latency
  alignas(64) Bits words[kWords];
  for (std::size_t pair = 0; pair < kWords / 2; ++pair) {
    const std::uint64_t two = rules::sign_words(seed, row, static_cast<int>(pair));
    words[2 * pair] = static_cast<std::uint32_t>(two);
    words[2 * pair + 1] = static_cast<std::uint32_t>(two >> 32);
  }
  sums += rules::row_offset(seed, row);
  Vector<C> squares[kChains];
  for (auto& chain : squares) chain = hn::Zero(tag);
  for (int bit = 0; bit < 32; ++bit, x += kWords, sums += kWords) {
    const int to_sign = static_cast<int>(8 * sizeof(C)) - 1 - bit;
    for (std::size_t at = 0; at < kWords; at += kLineBytes / sizeof(T)) {
      fetch_ahead(x + at, kAhead<T>);
    }
#pragma GCC unroll 8
    for (std::size_t at = 0; at < kWords; at += kLanes) {
      const Vector<C> value = load(x + at);
      const auto shifted = hn::BitCast(tag, hn::ShiftLeftSame(hn::Load(bits, words + at), to_sign));
      const Vector<C> term = hn::Xor(value, hn::And(shifted, hn::SignBit(tag)));
      hn::StoreU(hn::Add(hn::LoadU(tag, sums + at), term), tag, sums + at);
      Vector<C>& chain = squares[at / kLanes % kChains];
      chain = hn::MulAdd(value, value, chain);
    }
  }
  const auto all = hn::Add(hn::Add(squares[0], squares[1]), hn::Add(squares[2], squares[3]));
  return static_cast<double>(hn::GetLane(hn::SumOfLanes(tag, all)));
}

/// Writes the sketch [kValues] of rows [row, end), and returns their squared norm.
double sketch_rows(const rules::SketchedView& vector, std::int64_t row, std::int64_t end,
                   void* sketch) {
  double squares = 0;
  with_dtype(vector.dtype, [&]<class T>(Type<T>) HWY_ATTR {
    using C = Compute<T>;
    // A rotated row is added without wrapping around, and the two halves are folded at the end.
    alignas(64) C sums[2 * kValues] = {};
    alignas(64) T padded[kValues];
    constexpr auto kRow = static_cast<std::int64_t>(kValues);
    for (; row < end; ++row) {
      const std::int64_t begin = std::max(row * kRow, vector.first);
      const std::int64_t count = std::min((row + 1) * kRow, vector.first + vector.columns) - begin;
      const T* x = static_cast<const T*>(vector.x) + (begin - vector.first);
      if (count < kRow) {
        std::fill_n(padded, kValues, T{});
        std::memcpy(static_cast<void*>(padded + begin % kRow), static_cast<const void*>(x),
                    static_cast<std::size_t>(count) * sizeof(T));
        x = padded;
      }
      squares += add_row(x, vector.seed, row, sums);
    }
    for (std::size_t i = 0; i < kValues; ++i) {
      static_cast<C*>(sketch)[i] = sums[i] + sums[kValues + i];
    }
  });
  return squares;
}

}  // namespace byzccl::cpu::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace byzccl::cpu {
namespace {

HWY_EXPORT(sketch_rows);

/// The split into parts depends only on the number of rows, and the parts are added in order.
constexpr std::int64_t kMaxParts = 8;
constexpr std::int64_t kLeastRowsOfPart = 128;

template <class C>
void summarize_as(const rules::SketchedView& vector, C* summary) {
  const std::int64_t rows = vector.columns == 0 ? 0 : vector.end_row() - vector.first_row();
  const std::int64_t parts = std::clamp<std::int64_t>(rows / kLeastRowsOfPart, 1, kMaxParts);
  std::vector<std::array<C, rules::kSketchValues>> sketches(static_cast<std::size_t>(parts));
  std::array<double, kMaxParts> squares{};
  parallel(parts, vector.columns, [&](std::int64_t part) {
    const auto row_of = [&](std::int64_t k) { return vector.first_row() + k * rows / parts; };
    const auto index = static_cast<std::size_t>(part);
    squares[index] = HWY_DYNAMIC_DISPATCH(sketch_rows)(vector, row_of(part), row_of(part + 1),
                                                       sketches[index].data());
  });
  const FloatMode mode;
  double of_vector = 0;
  for (const double part : squares) of_vector += part;
  double of_sketch = 0;
  for (std::size_t i = 0; i < rules::kSketchValues; ++i) {
    C sum = 0;
    for (const auto& sketch : sketches) sum += sketch[i];
    summary[i] = sum;
    of_sketch += static_cast<double>(sum) * static_cast<double>(sum);
  }
  rules::complete_summary(of_vector, of_sketch, summary);
}

}  // namespace

void summarize(const rules::SketchedView& vector, void* summary) {
  if (vector.dtype == DType::kFloat64) return summarize_as(vector, static_cast<double*>(summary));
  summarize_as(vector, static_cast<float*>(summary));
}

}  // namespace byzccl::cpu

#endif  // HWY_ONCE
