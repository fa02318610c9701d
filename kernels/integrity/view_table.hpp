// SPDX-License-Identifier: MIT
// Several messages in one launch, each with as many blocks as the longest one needs.

#pragma once

#include <algorithm>
#include <cstdint>
#include <span>

namespace byzccl::kernels {

/// The table is passed to kernels by value, so a launch handles at most kMost messages.
template <class View>
struct ViewTable {
  static constexpr int kMost = 64;
  View at[kMost];
};

/// Calls launch(table, first, count) for the messages from `first` on, kMost at a time.
template <class View, class Launch>
void for_each_table(std::span<const View> views, const Launch& launch) {
  for (std::size_t first = 0; first < views.size(); first += ViewTable<View>::kMost) {
    const std::size_t count = std::min<std::size_t>(views.size() - first, ViewTable<View>::kMost);
    ViewTable<View> table{};
    std::copy_n(views.begin() + static_cast<std::ptrdiff_t>(first), count, table.at);
    launch(table, first, count);
  }
}

}  // namespace byzccl::kernels
