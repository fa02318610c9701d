// SPDX-License-Identifier: MIT
// The length limit for the text of a rule or an attack.

#pragma once

#include <byzccl/error.hpp>
#include <string_view>

namespace byzccl {

/// Every meaningful text is shorter. The limit keeps error messages that quote the text short.
constexpr std::size_t kMostLetters = 400;

/// @throws InvalidArgument
inline void check_length(std::string_view text, std::string_view of) {
  BYZCCL_CHECK(text.size() <= kMostLetters, "the text of ", of, " has at most ", kMostLetters,
               " characters, got ", text.size());
}

}  // namespace byzccl
