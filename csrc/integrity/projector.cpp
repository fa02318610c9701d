// SPDX-License-Identifier: MIT
#include "csrc/integrity/projector.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/projection.hpp>
#include <cmath>
#include <cstddef>
#include <numeric>

#include "csrc/device/cpu/targets.hpp"

#undef HWY_TARGET_INCLUDE
#define HWY_TARGET_INCLUDE "csrc/integrity/projector.cpp"
#include <hwy/foreach_target.h>

#include "csrc/device/cpu/elements-inl.h"

HWY_BEFORE_NAMESPACE();
namespace byzccl::integrity::HWY_NAMESPACE {

inline constexpr std::size_t kBlock = rules::kProjectedBlock;

namespace hn = hwy::HWY_NAMESPACE;
namespace device = cpu::HWY_NAMESPACE;

const hn::ScalableTag<double> kWide;
using Doubles = hn::Vec<decltype(kWide)>;

/// Vectorized rules::projection_element(). `places` holds (key + column) * kPlaceStep.
template <class Words>
HWY_INLINE void store_random(hn::Vec<Words> places, Words words, std::int32_t* elements) {
  auto bits = hn::Mul(hn::Xor(places, hn::ShiftRight<16>(places)), hn::Set(words, 0x7feb352du));
  bits = hn::Mul(hn::Xor(bits, hn::ShiftRight<15>(bits)), hn::Set(words, 0x846ca68bu));
  const hn::Rebind<std::int32_t, Words> numbers;
  hn::Store(hn::BitCast(numbers, bits), numbers, elements);
}

template <class T>
HWY_INLINE Doubles widen(const T* x) {
  return hn::PromoteTo(kWide, hn::LoadU(hn::Rebind<T, decltype(kWide)>(), x));
}
HWY_INLINE Doubles widen(const double* x) { return hn::LoadU(kWide, x); }

/// Projects a block of at most kBlock columns. Each block has a different `key`.
Projection project(std::uint32_t key, const void* x, std::size_t columns, DType dtype) {
  Projection found;
  with_dtype(dtype, [&]<class T>(Type<T>) HWY_ATTR {
    using C = Compute<T>;
    alignas(64) C values[kBlock + 64];
    alignas(64) std::int32_t r[kBlock + 64];
    const hn::Rebind<std::uint32_t, device::Lanes<C>> words;
    auto places = hn::Mul(hn::Iota(words, key), hn::Set(words, rules::kPlaceStep));
    const auto stride = static_cast<std::uint32_t>(hn::Lanes(words)) * rules::kPlaceStep;
    // This pass waits for memory and has more lanes than the next, so it also computes r.
    device::for_each_vector(static_cast<const T*>(x), columns,
                            [&](device::Vector<C> vector, std::size_t at) HWY_ATTR {
                              hn::Store(vector, device::Lanes<C>(), values + at);
                              store_random(places, words, r + at);
                              places = hn::Add(places, hn::Set(words, stride));
                            });
    const std::size_t lanes = hn::Lanes(kWide);
    const std::size_t step = 2 * lanes;
    for (std::size_t at = columns; at < (columns + step - 1) / step * step; ++at) {
      values[at] = 0;
      r[at] = 0;
    }
    auto along = hn::Zero(kWide);
    auto squares = hn::Zero(kWide);
    auto more_along = hn::Zero(kWide);
    auto more_squares = hn::Zero(kWide);
    for (std::size_t at = 0; at < columns; at += step) {
      const auto first = widen(values + at);
      const auto second = widen(values + at + lanes);
      along = hn::MulAdd(widen(r + at), first, along);
      more_along = hn::MulAdd(widen(r + at + lanes), second, more_along);
      squares = hn::MulAdd(first, first, squares);
      more_squares = hn::MulAdd(second, second, more_squares);
    }
    const auto sum = [&](Doubles lanes_of_sum) HWY_ATTR {
      alignas(64) double parts[HWY_LANES(double)];
      hn::Store(lanes_of_sum, kWide, parts);
      return std::accumulate(parts, parts + lanes, 0.0);
    };
    found.along = sum(hn::Add(along, more_along)) * 0x1p-31;
    found.squares = sum(hn::Add(squares, more_squares));
  });
  return found;
}

}  // namespace byzccl::integrity::HWY_NAMESPACE
HWY_AFTER_NAMESPACE();

#if HWY_ONCE

namespace byzccl::integrity {
namespace {

HWY_EXPORT(project);

struct Format {
  double unit;      ///< roundoff when a sum is stored
  double sums;      ///< roundoff of the sums
  double smallest;  ///< half of the smallest positive number
};

Format format_of(DType dtype) {
  switch (dtype) {
    case DType::kFloat16:
      return {0x1p-11, 0x1p-24, 0x1p-25};
    case DType::kBFloat16:
      return {0x1p-8, 0x1p-24, 0x1p-134};
    case DType::kFloat32:
      return {0x1p-24, 0x1p-24, 0x1p-150};
    case DType::kFloat64:
      break;
  }
  return {0x1p-53, 0x1p-53, 0};
}

constexpr std::int64_t kBlockColumns = rules::kProjectedBlock;

}  // namespace

Projection Projector::operator()(std::uint64_t number, const void* x, std::int64_t d,
                                 DType dtype) const {
  const std::uint64_t seed = rules::projection_seed(seed_, number);
  Projection sum;
  for (std::int64_t at = 0; at < d; at += kBlockColumns) {
    const std::uint32_t key = rules::projection_key(seed, at / kBlockColumns);
    const auto* const block = static_cast<const std::byte*>(x) + at * size_of(dtype);
    const auto columns = static_cast<std::size_t>(std::min(kBlockColumns, d - at));
    const Projection part = HWY_DYNAMIC_DISPATCH(project)(key, block, columns, dtype);
    sum.along += part.along;
    sum.squares += part.squares;
  }
  return sum;
}

double rounding_bound(DType dtype, int n, std::int64_t d, double A, double y_norm) {
  const Format format = format_of(dtype);
  const double root = std::sqrt(static_cast<double>(d));
  const double error = (format.unit + (n + 4) * format.sums) * A + format.smallest * root;
  const double sums = static_cast<double>(d) / kBlockColumns + 128;
  return 6 * error + 2 * sums * 0x1p-53 * root * (A + y_norm);
}

}  // namespace byzccl::integrity

#endif  // HWY_ONCE
