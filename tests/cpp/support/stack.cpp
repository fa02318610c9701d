// SPDX-License-Identifier: MIT
#include "support/stack.hpp"

#include <algorithm>
#include <byzccl/rules/grid.hpp>

namespace byzccl::test {

double Row::at(std::int64_t i) const {
  return with_dtype(dtype_, [&]<class T>(Type<T>) {
    T x;
    std::memcpy(&x, memory_.get() + offset_ + static_cast<std::size_t>(i) * sizeof(T), sizeof(T));
    return static_cast<double>(widen(x));
  });
}

void Row::set(std::int64_t i, double x) {
  with_dtype(dtype_, [&]<class T>(Type<T>) {
    const T value = narrow<T>(static_cast<Compute<T>>(x));
    std::memcpy(memory_.get() + offset_ + static_cast<std::size_t>(i) * sizeof(T), &value,
                sizeof(T));
  });
}

std::vector<Row> make_stack(int n, std::int64_t d, DType dtype,
                            const std::function<double(int, std::int64_t)>& value,
                            std::size_t offset) {
  std::vector<Row> rows;
  for (int i = 0; i < n; ++i) {
    rows.emplace_back(d, dtype, (static_cast<std::size_t>(i) + 1) * offset % 64);
    for (std::int64_t column = 0; column < d; ++column) rows.back().set(column, value(i, column));
  }
  return rows;
}

std::vector<Row> random_stack(int n, std::int64_t d, DType dtype, std::uint64_t seed,
                              std::size_t offset) {
  SplitMix random(seed);
  return make_stack(n, d, dtype, [&](int, std::int64_t) { return random.uniform(); }, offset);
}

std::vector<const void*> pointers(const std::vector<Row>& rows) {
  std::vector<const void*> x;
  x.reserve(rows.size());
  for (const Row& row : rows) x.push_back(row.data());
  return x;
}

double distance_error(const std::vector<Row>& rows, std::int64_t d,
                      const std::vector<double>& sums) {
  const int n = static_cast<int>(rows.size());
  std::vector<std::vector<double>> x(rows.size());
  for (std::size_t i = 0; i < rows.size(); ++i) {
    for (std::int64_t column = 0; column < d; ++column) x[i].push_back(rows[i].at(column));
  }
  double worst = 0;
  for (int i = 0; i < n; ++i) {
    for (int j = i + 1; j < n; ++j) {
      double want = 0;
      for (std::size_t column = 0; column < x[i].size(); ++column) {
        want += (x[i][column] - x[j][column]) * (x[i][column] - x[j][column]);
      }
      const double got = sums[static_cast<std::size_t>(rules::pair_index(i, j, n))];
      if (std::isnan(got)) return INFINITY;  // std::max would ignore a NaN
      worst = std::max(worst, want == 0 ? got : std::fabs(got - want) / want);
    }
  }
  return worst;
}

}  // namespace byzccl::test
