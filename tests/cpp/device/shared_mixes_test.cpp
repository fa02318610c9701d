// SPDX-License-Identifier: MIT
// Compares windows over the rows y = W x bitwise with the definition, both for rows that mix few
// vectors and for rows that share most vectors.

#include <byzccl/cpu.hpp>
#include <cmath>
#include <limits>
#include <vector>

#include "csrc/device/cpu/combine_columns.hpp"
#include "support/catch.hpp"
#include "support/expected_columns.hpp"

namespace byzccl::shared_mixes_test {
namespace {

using test::Row;
using test::wrong_columns;

constexpr double kInfinity = std::numeric_limits<double>::infinity();

TEST_CASE("rows formed by W are rounded as the definition says, and may be absent") {
  for (const DType dtype : test::kEveryDType) {
    for (const double divisor : {0.0, 2.0}) {
      const std::int64_t d = 600 + 13;
      const auto rows = test::random_stack(6, d, dtype);
      const std::vector<const void*> x = test::pointers(rows);
      std::vector<std::vector<double>> W(5, std::vector<double>(6, 0.0));
      for (std::size_t i = 0; i < 3; ++i) {  // row 3 is absent, and row 4 is zero
        W[i][i] = divisor > 0 ? 1 : 0.3;
        W[i][i + 2] = divisor > 0 ? 1 : 0.7;
      }
      std::vector<cpu::Mix> mixes;
      for (const auto& weights : W) {
        mixes.push_back(cpu::make_mix(x, weights.data(), divisor));
      }
      mixes[3].absent = true;
      const Window window{WindowKind::kMedian, 5, 1, 0};
      Row out(d, dtype);
      CHECK(cpu::combine_columns({x, d, dtype}, mixes, window, out.data()) == 0);
      with_dtype(dtype, [&]<class T>(Type<T>) {
        using C = Compute<T>;
        std::vector<std::vector<C>> y(5);
        for (std::int64_t column = 0; column < d; ++column) {
          for (std::size_t i = 0; i < 3; ++i) {
            const C a = static_cast<C>(rows[i].at(column));
            const C b = static_cast<C>(rows[i + 2].at(column));
            y[i].push_back(divisor > 0 ? (a + b) / static_cast<C>(2)
                                       : std::fma(static_cast<C>(0.7), b, static_cast<C>(0.3) * a));
          }
          y[3].push_back(std::numeric_limits<C>::infinity());
          y[4].push_back(0);
        }
        CHECK(wrong_columns(out, test::expected_columns<T>(y, window).out) == 0);
      });
    }
  }
}

TEST_CASE("rows that share most vectors are the same sums in rank order") {
  const std::int64_t d = 600 + 13;
  const std::size_t n = 12, count = 9;
  for (const DType dtype : test::kEveryDType) {
    for (const double divisor : {0.0, 1.0}) {
      for (const bool has_bad : {false, true}) {
        CAPTURE(to_text(dtype), divisor, has_bad);
        auto rows = test::random_stack(static_cast<int>(n), d, dtype);
        for (std::int64_t column = 0; column < d; ++column) rows[4].set(column, std::nan(""));
        if (has_bad) rows[7].set(500, kInfinity);  // only row 1 of W uses this vector
        const std::vector<const void*> x = test::pointers(rows);
        std::vector<std::vector<double>> W(count, std::vector<double>(n, 0.0));
        std::vector<cpu::Mix> mixes;
        for (std::size_t i = 0; i < count; ++i) {
          for (std::size_t k = 0; k < n; ++k) {
            if (k == 4 || (k == 7 && i != 1) || k % count == (i + 7) % count) continue;
            W[i][k] = divisor > 0 ? 1 : 0.1 + 0.01 * static_cast<double>(i * k);
          }
          mixes.push_back(cpu::make_mix(x, W[i].data(), divisor > 0));
        }
        mixes[3] = cpu::Mix{.absent = true};
        const Window window{WindowKind::kTrimmed, 9, 2, 0};
        Row out(d, dtype);
        CHECK(cpu::combine_columns({x, d, dtype}, mixes, window, out.data()) == 0);
        with_dtype(dtype, [&]<class T>(Type<T>) {
          using C = Compute<T>;
          std::vector<std::vector<C>> y(count, std::vector<C>(static_cast<std::size_t>(d), 0));
          for (std::size_t i = 0; i < count; ++i) {
            for (std::int64_t column = 0; column < d; ++column) {
              C& sum = y[i][static_cast<std::size_t>(column)];
              for (std::size_t k = 0; k < n; ++k) {
                if (W[i][k] == 0) continue;
                sum = std::fma(static_cast<C>(W[i][k]), static_cast<C>(rows[k].at(column)), sum);
              }
              if (divisor > 0) sum /= static_cast<C>(mixes[i].x.size());
              if (i == 3) sum = std::numeric_limits<C>::infinity();
            }
          }
          CHECK(wrong_columns(out, test::expected_columns<T>(y, window).out) == 0);
        });
      }
    }
  }
}

TEST_CASE("shared mixes: a zero beside an overflow has one sign for any number of threads") {
  constexpr std::int64_t kColumns = 131'072;
  constexpr std::size_t kRows = 8;
  auto rows = test::random_stack(kRows, kColumns, DType::kFloat32);
  for (Row& row : rows) {
    row.set(8191, -0.0);
    row.set(8192, 3e38);
  }
  const std::vector<const void*> x = test::pointers(rows);
  std::vector<cpu::Mix> mixes;
  for (std::size_t i = 0; i < kRows; ++i) {
    std::vector<double> weights(kRows, 1);
    weights[i] = 0;
    mixes.push_back(cpu::make_mix(x, weights.data(), true));
  }
  const auto median_on = [&](int count) {
    const int before = threads();
    set_threads(count);
    Row out(kColumns, DType::kFloat32);
    cpu::combine_columns({x, kColumns, DType::kFloat32}, mixes, {WindowKind::kMedian, kRows, 1, 0},
                         out.data());
    set_threads(before);
    return out;
  };
  CHECK(median_on(1).same_bits(median_on(2)));
}

}  // namespace
}  // namespace byzccl::shared_mixes_test
