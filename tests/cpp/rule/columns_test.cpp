// SPDX-License-Identifier: MIT
// Tests windows over one column, and the sorting networks.

#include <byzccl/rules/columns.hpp>
#include <byzccl/rules/sorting_network.hpp>
#include <limits>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::columns_test {
namespace {

TEST_CASE("every network sorts every column of zeros and ones") {
  for (int n = 1; n <= 16; ++n) {
    for (unsigned bits = 0; bits < 1u << n; ++bits) {
      unsigned sorted = bits;
      rules::visit_network(n, [&](int low, int high) {
        if ((sorted >> low & 1u) > (sorted >> high & 1u)) sorted ^= 1u << low | 1u << high;
      });
      // After sorting, the ones must fill the upper positions.
      const int ones = __builtin_popcount(bits);
      if (sorted != (((1u << ones) - 1) << (n - ones))) FAIL("n = " << n << ", bits = " << bits);
    }
  }
  SUCCEED();
}

template <int n>
void check_local_network() {
  CAPTURE(n);
  const auto of_place = [](const auto& network, int place) {
    std::vector<int> other;
    for (const rules::Comparator c : network) {
      if (c.low == place || c.high == place) other.push_back(c.low + c.high - place);
    }
    return other;
  };
  for (int place = 0; place < n; ++place) {
    CHECK(of_place(rules::kLocalNetwork<n>, place) == of_place(rules::kNetwork<n>, place));
  }
}

TEST_CASE("a local network has each place's comparators in the order of the network") {
  check_local_network<2>();
  check_local_network<24>();
  check_local_network<48>();
  check_local_network<64>();
}

TEST_CASE("worked windows") {
  const float plateau[] = {0, 0, 5, 5, 5};
  CHECK(rules::window_mean({WindowKind::kNearestMedian, 5, 1, 4}, plateau) == 3.75f);
  const auto sign_of = [](const std::vector<float>& column) {
    const int rows = static_cast<int>(column.size());
    return rules::window_mean({WindowKind::kMajority, rows, (rows - 1) / 2, 0}, column.data());
  };
  CHECK(sign_of({-2, 1e-30f, 3}) == 1);
  CHECK(sign_of({-3, -1, 0}) == -1);
  CHECK(sign_of({-3, 0, 1}) == 0);
  CHECK(sign_of({-3, -1, 1, 2}) == 0);
  CHECK(sign_of({-3, 1, 1, 2}) == 1);
  CHECK(sign_of({-3, -1, 0, 2}) == 0);
  CHECK(sign_of({-0.0f, 0, 0, 5}) == 0);
  // 2/3 is equally far from 1/3 and 1, but not after rounding. Only the window over means
  // (kNearestUpperMedian) treats this as a tie.
  const float thirds[] = {1 / 3.0f, 2 / 3.0f, 1};
  CHECK(2 / 3.0f - 1 / 3.0f > 1 - 2 / 3.0f);
  CHECK(rules::window_mean({WindowKind::kNearestUpperMedian, 3, 0, 2}, thirds) == 0.5f);
  CHECK(rules::window_mean({WindowKind::kNearestMedian, 3, 0, 2}, thirds) > 0.8f);
  const float farther[] = {0.333f, 2 / 3.0f, 1};
  CHECK(rules::window_mean({WindowKind::kNearestUpperMedian, 3, 0, 2}, farther) > 0.8f);
  // An outlier at one end must not affect ties between the other values.
  const float far[] = {-1e12f, 0.333f, 2 / 3.0f, 1, 2};
  CHECK(rules::window_mean({WindowKind::kNearestUpperMedian, 5, 1, 2}, far) > 0.8f);
  const float hole[] = {1, 2, 3, std::numeric_limits<float>::infinity()};
  CHECK(rules::window_mean({WindowKind::kNearestMedian, 4, 1, 3}, hole) == 2.0f);
}

}  // namespace
}  // namespace byzccl::columns_test
