// SPDX-License-Identifier: MIT
// Helpers for lists of ranks, and for parsing ranks in text from the store.

#pragma once

#include <algorithm>
#include <charconv>
#include <cstddef>
#include <optional>
#include <string_view>
#include <vector>

namespace byzccl::collective {

using std::ranges::contains;

/// Parses a rank in [0, n) at the start of `text`, and advances `text` past it.
inline std::optional<int> take_rank(std::string_view& text, int n) {
  int rank = -1;
  const auto [end, error] = std::from_chars(text.data(), text.data() + text.size(), rank);
  if (error != std::errc() || rank < 0 || rank >= n) return std::nullopt;
  text.remove_prefix(static_cast<std::size_t>(end - text.data()));
  return rank;
}

}  // namespace byzccl::collective
