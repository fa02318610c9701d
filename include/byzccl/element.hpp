// SPDX-License-Identifier: MIT
// The C++ types that the typed overloads accept, and their DType.

#pragma once

#include <byzccl/dtype.hpp>
#include <concepts>
#include <iterator>
#include <type_traits>
#include <utility>
#include <vector>

namespace byzccl {

template <class T>
concept Element = std::same_as<T, float> || std::same_as<T, double> || std::same_as<T, Float16> ||
                  std::same_as<T, BFloat16>;

template <Element T>
inline constexpr DType kDTypeOf = std::same_as<T, float>     ? DType::kFloat32
                                  : std::same_as<T, double>  ? DType::kFloat64
                                  : std::same_as<T, Float16> ? DType::kFloat16
                                                             : DType::kBFloat16;

template <class Pointers>
using PointeeOf = std::remove_cvref_t<decltype(**std::begin(std::declval<const Pointers&>()))>;

/// A range of pointers to vectors, such as std::vector<const float*>.
template <class Pointers>
concept ElementPointers = Element<PointeeOf<Pointers>>;

template <ElementPointers Pointers>
std::vector<const void*> untyped_pointers(const Pointers& x) {
  return std::vector<const void*>(std::begin(x), std::end(x));
}

}  // namespace byzccl
