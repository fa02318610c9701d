// SPDX-License-Identifier: MIT
// The job that all threads of one column combine read.

#pragma once

#include <byzccl/rule.hpp>
#include <byzccl/rules/sorting_network.hpp>
#include <span>
#include <vector>

#include "csrc/device/cpu/mix.hpp"

namespace byzccl::cpu {

/// Sizes that columns are filled up to; larger ones stay as they are.
inline constexpr int kNetworkSizes[] = {4, 8, 16, 24, 32, 48, 64};

constexpr int network_for(int rows) {
  for (const int size : kNetworkSizes) {
    if (rows <= size) return size;
  }
  return rows;
}

/// The size before `size`, or 0. A network of `size` always has more rows than this.
constexpr int smaller_network(int size) {
  int before = 0;
  for (const int other : kNetworkSizes) before = other < size ? other : before;
  return before;
}

struct ColumnJob {
  Window window;
  std::vector<const void*> x;       ///< the rows, where they are vectors as they are
  std::span<const Mix> mixes;       ///< else how the rows are formed
  std::vector<const void*> shared;  ///< the vectors of the mixes, if those share most; else empty
  std::vector<double> weights;      ///< [shared, mixes]
  int size = 0;  ///< values that the network sorts; those above window.rows are +inf
  std::vector<rules::Comparator> network;  ///< for sizes above 16
  void* out = nullptr;
};

}  // namespace byzccl::cpu
