// SPDX-License-Identifier: MIT
// Lists of ranks as text, for messages and for the store.

#pragma once

#include <byzccl/error.hpp>
#include <string>
#include <string_view>
#include <vector>

namespace byzccl {

/// "0, 2, 3"
inline std::string listed(const std::vector<int>& ranks, std::string_view separator = ", ") {
  std::string text;
  for (const int rank : ranks) text += concat(text.empty() ? "" : separator, rank);
  return text;
}

/// "rank 2" or "ranks 0, 1"
inline std::string list_ranks(const std::vector<int>& ranks) {
  return (ranks.size() == 1 ? "rank " : "ranks ") + listed(ranks);
}

}  // namespace byzccl
