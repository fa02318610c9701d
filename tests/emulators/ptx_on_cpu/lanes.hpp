// SPDX-License-Identifier: MIT
// Typed values in the lanes of registers.

#pragma once

#include <bit>
#include <cstring>
#include <type_traits>

#include "ptx_on_cpu/program.hpp"
#include "ptx_on_cpu/warp.hpp"

namespace ptx_on_cpu {

template <class T>
T to(Word word) {
  T value;
  std::memcpy(&value, &word, sizeof value);
  return value;
}

/// Signed integers are sign-extended.
template <class T>
Word from(T value) {
  if constexpr (std::is_signed_v<T> && std::is_integral_v<T>) {
    return static_cast<Word>(static_cast<std::int64_t>(value));
  } else {
    Word word = 0;
    std::memcpy(&word, &value, sizeof value);
    return word;
  }
}

template <class F>
void for_each(Lanes lanes, F&& f) {
  if (lanes == ~Lanes{0}) {
    for (int lane = 0; lane < kLanes; ++lane) f(lane);
    return;
  }
  for (; lanes != 0; lanes &= lanes - 1) f(std::countr_zero(lanes));
}

/// operand 0 = F()(operand 1, ...), lane by lane.
template <class... A, class F>
constexpr Operation lanewise(F) {
  return [](const Instruction& instruction, Warp& warp, Lanes lanes) {
    [&]<std::size_t... I>(std::index_sequence<I...>) {
      Register& result = warp[instruction.operand[0]];
      const Register* const operand[] = {&warp[instruction.operand[I + 1]]...};
      for_each(lanes, [&](int lane) { result[lane] = from(F()(to<A>((*operand[I])[lane])...)); });
    }(std::index_sequence_for<A...>());
  };
}

}  // namespace ptx_on_cpu
