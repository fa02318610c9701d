// SPDX-License-Identifier: MIT
// cub::WarpMergeSort on the CPU: each lane gets the items of all, sorts them, and keeps its part.

#pragma once

#include <algorithm>
#include <cub/warp/shuffle.hpp>

namespace cub {

template <class Key, int kItems, int kLanes, class Value>
class WarpMergeSort {
 public:
  struct TempStorage {};

  explicit WarpMergeSort(TempStorage& /*storage*/) {}

  /// Lane l holds the items from index l * kItems on, before and after the sort.
  template <class Less>
  void StableSort(Key (&keys)[kItems], Value (&values)[kItems], Less less) {
    const int lane = static_cast<int>(threadIdx.x) % kLanes;
    Item all[kLanes * kItems];
    for (int distance = 0; distance < kLanes; ++distance) {
      Key other_keys[kItems];
      Value other_values[kItems];
      shuffle_words(keys, distance, other_keys);
      shuffle_words(values, distance, other_values);
      for (int k = 0; k < kItems; ++k) {
        all[(lane ^ distance) * kItems + k] = {other_keys[k], other_values[k]};
      }
    }
    std::stable_sort(all, all + kLanes * kItems,
                     [&](const Item& a, const Item& b) { return less(a.key, b.key); });
    for (int k = 0; k < kItems; ++k) {
      keys[k] = all[lane * kItems + k].key;
      values[k] = all[lane * kItems + k].value;
    }
  }

 private:
  struct Item {
    Key key;
    Value value;
  };
};

}  // namespace cub
