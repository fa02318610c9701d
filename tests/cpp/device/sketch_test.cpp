// SPDX-License-Identifier: MIT
// Tests the CPU's summary (sketch) of a vector: its values, and how well it preserves distances.

#include "csrc/device/cpu/sketch.hpp"

#include <byzccl/cpu.hpp>
#include <cfloat>
#include <cmath>
#include <cstdint>
#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/reference_sketch.hpp"
#include "support/sanitizers.hpp"

namespace byzccl::sketch_test {
namespace {

using rules::kSketchValues;
using test::Row;

Row summary_of(const Row& x, std::int64_t d, DType dtype, std::uint64_t seed,
               std::int64_t first = 0) {
  Row summary = test::summary_for(dtype);
  cpu::summarize({x.data(), d, dtype, seed, first}, summary.data());
  return summary;
}

double squares_of(const Row& x, std::int64_t count) {
  double sum = 0;
  for (std::int64_t i = 0; i < count; ++i) sum += x.at(i) * x.at(i);
  return sum;
}

}  // namespace

TEST_CASE("a summary is the reference's for any length, first column and alignment") {
  for (const DType dtype : test::kEveryDType) {
    for (const std::int64_t d : {0, 1, 2047, 2048, 2049, 10'000}) {
      for (const std::int64_t first : {0, 5, 4096, 1'000'003}) {
        CAPTURE(to_text(dtype), d, first);
        const auto x = test::random_stack(1, d, dtype, 3, size_of(dtype));
        CHECK(test::summary_error(summary_of(x[0], d, dtype, 9, first),
                                  test::reference_summary(x[0], d, 9, first)) <=
              (dtype == DType::kFloat64 ? 1e-11 : 1e-4));
      }
    }
  }
}

TEST_CASE("the bits of a long vector's summary do not depend on the number of threads") {
  const std::int64_t d = 3'000'001;
  const auto x = test::random_stack(1, d, DType::kFloat32);
  const int before = threads();
  set_threads(1);
  const Row alone = summary_of(x[0], d, DType::kFloat32, 4);
  set_threads(5);
  CHECK(summary_of(x[0], d, DType::kFloat32, 4).same_bits(alone));
  set_threads(before);
  CHECK(test::summary_error(alone, test::reference_summary(x[0], d, 4, 0)) < 1e-3);
}

TEST_CASE("a vector that is not finite, or whose squares overflow, has an infinite norm") {
  const double infinity = std::numeric_limits<double>::infinity();
  for (const double value : {std::nan(""), infinity, -infinity, 1e30}) {
    auto x = test::random_stack(1, 5000, DType::kFloat32);
    x[0].set(4321, value);
    const Row summary = summary_of(x[0], 5000, DType::kFloat32, 1);
    CHECK(summary.at(rules::kNormAt) == infinity);
    CHECK(summary.at(rules::kLostAt) == (std::isfinite(value) ? 0 : infinity));
  }
}

TEST_CASE("two huge elements that cancel in the sketch still make it long") {
  const std::int64_t d = std::int64_t{2} * kSketchValues;
  const std::uint64_t seed = 12;
  const int other =
      (kSketchValues + rules::row_offset(seed, 0) - rules::row_offset(seed, 1)) % kSketchValues;
  const double huge = GENERATE(1e6, 1e30);
  int cancelled = 0;
  for (const double sign : {1.0, -1.0}) {
    Row x(d, DType::kFloat32);
    x.set(0, huge);
    x.set(kSketchValues + other, sign * huge);
    const Row summary = summary_of(x, d, DType::kFloat32, seed);
    cancelled += squares_of(summary, kSketchValues) == 0 ? 1 : 0;
    CHECK(squares_of(summary, rules::kLostAt + 1) >=
          0.999 * std::min<double>(squares_of(x, d), FLT_MAX) / 2);
  }
  CHECK(cancelled == 1);
}

// The sketch is linear, so the error of a distance is that of the squared norm of the difference.
TEST_CASE("squared distances are unbiased, with a deviation of at most sqrt(2 / 2048)") {
  constexpr std::int64_t kColumns = 40'000;
  const int seeds = test::kInstrumented ? 200 : 2000;
  test::SplitMix random(5);
  struct Difference {
    std::string name;
    std::function<double(int, std::int64_t)> value;
    double worst;
  };
  const std::vector<Difference> differences{
      {"dense", [&](int, std::int64_t) { return random.uniform(); }, 0.16},
      {"constant", [](int, std::int64_t) { return 1.0; }, 0.16},
      {"alternating", [](int, std::int64_t c) { return c % 2 == 0 ? 1.0 : -1.0; }, 0.16},
      {"one column of a matrix", [](int, std::int64_t c) { return c % 64 == 0 ? 1.0 : 0.0; }, 0.16},
      {"sparse", [&](int, std::int64_t) { return random.below(400) == 0 ? 1.0 : 0.0; }, 0.2},
      {"one element", [](int, std::int64_t c) { return c == 31'234 ? 3.0 : 0.0; }, 0}};
  for (const Difference& difference : differences) {
    const auto x = test::make_stack(1, kColumns, DType::kFloat32, difference.value);
    const double exact = squares_of(x[0], kColumns);
    double sum = 0;
    double squares = 0;
    double worst = 0;
    for (int seed = 0; seed < seeds; ++seed) {
      const Row summary = summary_of(x[0], kColumns, DType::kFloat32, rules::draw(1, seed));
      const double error = squares_of(summary, rules::kLostAt + 1) / exact - 1;
      sum += error;
      squares += error * error;
      worst = std::max(worst, std::abs(error));
    }
    CAPTURE(difference.name);
    const double deviation = std::sqrt(2.0 / kSketchValues);
    CHECK(std::abs(sum / seeds) <= 4 * deviation / std::sqrt(seeds));
    CHECK(std::sqrt(squares / seeds) <= deviation * (1 + 3 / std::sqrt(seeds)));
    CHECK(worst <= difference.worst);
  }
}

}  // namespace byzccl::sketch_test
