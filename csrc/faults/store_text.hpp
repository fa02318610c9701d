// SPDX-License-Identifier: MIT
// Sanitizes text that passes through the store. Any rank can write there, and the text is shown to
// users and passes through bindings that accept only valid UTF-8.

#pragma once

#include <cstddef>
#include <string>
#include <string_view>

namespace byzccl::collective {

/// The maximum length of an entry, in bytes. Only a verdict with hundreds of suspects is longer.
inline constexpr std::size_t kMaxText = 4096;

/// Returns `text` as valid UTF-8 that prints as one line. A line break or a tab becomes a space.
/// Every other control character, bidirectional mark, line separator and invalid byte becomes '?'.
std::string printable(std::string_view text);

/// Truncates UTF-8 `text` to at most `most` bytes without splitting a character.
std::string cut(std::string text, std::size_t most);

}  // namespace byzccl::collective
