// SPDX-License-Identifier: MIT
// How the extension asks Communicator::reduce_scatter() for a float32 result of 16-bit vectors. The
// installed headers do not offer that, so the request travels in the argument `dtype`.

#pragma once

#include <byzccl/dtype.hpp>
#include <cstdint>
#include <initializer_list>
#include <optional>

namespace byzccl {

/// The `dtype` of a call whose x has the 16-bit type `narrow`, and whose `out` has float32. The
/// call needs `sharded` or `ring`, and its Ballot::layout lists float32.
constexpr DType widening_dtype(DType narrow) {
  constexpr std::uint8_t kWidens = 0x40;
  return DType{static_cast<std::uint8_t>(static_cast<std::uint8_t>(narrow) | kWidens)};
}

/// The inverse of widening_dtype(). It has no value for any other `dtype`.
constexpr std::optional<DType> narrow_dtype_of(DType dtype) {
  for (const DType narrow : {DType::kFloat16, DType::kBFloat16}) {
    if (dtype == widening_dtype(narrow)) return narrow;
  }
  return std::nullopt;
}

}  // namespace byzccl
