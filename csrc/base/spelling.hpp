// SPDX-License-Identifier: MIT
// Names in the text of rules and attacks ignore letter case, hyphens and underscores.

#pragma once

#include <string>
#include <string_view>

namespace byzccl {

/// Whether both spell the same name, like "TrimmedMean" and "trimmed-mean". It ignores the locale.
inline bool same_name(std::string_view a, std::string_view b) {
  const auto letters = [](std::string_view name) {
    std::string found;
    for (const char c : name) {
      if (c == '-' || c == '_') continue;
      found += c >= 'A' && c <= 'Z' ? static_cast<char>(c - 'A' + 'a') : c;
    }
    return found;
  };
  return a == b || letters(a) == letters(b);
}

/// The name as one of `items` spells it, or `name` itself if none has it.
template <class Items>
std::string_view spelled_as_in(const Items& items, std::string_view name) {
  for (const auto& item : items) {
    if (same_name(item.name, name)) return item.name;
  }
  return name;
}

}  // namespace byzccl
