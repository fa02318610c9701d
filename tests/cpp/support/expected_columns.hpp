// SPDX-License-Identifier: MIT
// The expected results of coordinate-wise rules, computed by std::sort and rules::window_mean.

#pragma once

#include <algorithm>
#include <byzccl/rules/columns.hpp>
#include <cmath>
#include <limits>
#include <vector>

#include "support/stack.hpp"

namespace byzccl::test {

struct ExpectedColumns {
  std::vector<double> out;
  std::int64_t nan_columns = 0;
};

// y [rows, d] is in T's compute type. The output is rounded to T.
template <class T>
ExpectedColumns expected_columns(const std::vector<std::vector<Compute<T>>>& y,
                                 const Window& window) {
  using C = Compute<T>;
  ExpectedColumns want;
  for (std::size_t column = 0; column < y[0].size(); ++column) {
    std::vector<C> values;
    for (const auto& row : y) {
      values.push_back(std::isfinite(row[column]) ? row[column]
                                                  : std::numeric_limits<C>::infinity());
    }
    std::sort(values.begin(), values.end());
    if (std::isfinite(values[static_cast<std::size_t>(rules::last_good_place(window))])) {
      want.out.push_back(widen(narrow<T>(rules::window_mean(window, values.data()))));
    } else {
      want.out.push_back(std::nan(""));
      ++want.nan_columns;
    }
  }
  return want;
}

inline int wrong_columns(const Row& out, const std::vector<double>& want) {
  int wrong = 0;
  for (std::size_t i = 0; i < want.size(); ++i) {
    const double got = out.at(static_cast<std::int64_t>(i));
    wrong += std::isnan(want[i]) ? !std::isnan(got) : got != want[i];
  }
  return wrong;
}

}  // namespace byzccl::test
