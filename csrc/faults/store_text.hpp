// SPDX-License-Identifier: MIT
// Bounds text that passes through the store, where any rank can write.

#pragma once

#include <cstddef>
#include <string>

namespace byzccl::collective {

/// The maximum length of an entry, in bytes. Only a verdict with hundreds of suspects is longer.
inline constexpr std::size_t kMaxText = 4096;

/// Truncates UTF-8 `text` to at most `most` bytes without splitting a character.
std::string cut(std::string text, std::size_t most);

}  // namespace byzccl::collective
