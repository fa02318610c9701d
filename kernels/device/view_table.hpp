// SPDX-License-Identifier: MIT
// Several views of device memory, such as messages or vectors, in one launch.

#pragma once

#include <algorithm>
#include <cstddef>
#include <span>

namespace byzccl::kernels {

/// The table is passed to kernels by value, so a launch handles at most kMaxViews views.
template <class View, std::size_t kMaxViews>
struct ViewTable {
  View at[kMaxViews];
  std::size_t count;

  /// Removes as many views from the front of `views` as one launch handles.
  static ViewTable take(std::span<const View>& views) {
    ViewTable table{};
    table.count = std::min(views.size(), kMaxViews);
    std::copy_n(views.begin(), table.count, table.at);
    views = views.subspan(table.count);
    return table;
  }
};

}  // namespace byzccl::kernels
