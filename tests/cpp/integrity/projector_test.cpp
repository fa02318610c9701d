// SPDX-License-Identifier: MIT
// Tests that random projections are linear and unbiased, and how often they miss an error.

#include <cmath>
#include <cstdint>
#include <vector>

#include "csrc/integrity/projector.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"

namespace byzccl::projector_test {
namespace {

using integrity::Projection;
using integrity::Projector;
using test::Bytes;

Projection project(std::uint64_t seed, const std::vector<double>& x) {
  return Projector(seed)(0, x.data(), static_cast<std::int64_t>(x.size()), DType::kFloat64);
}

}  // namespace

TEST_CASE("a projection is along a vector of uniform elements, another one for each seed") {
  double sum = 0;
  double squares = 0;
  constexpr int kSeeds = 4000;
  for (int seed = 0; seed < kSeeds; ++seed) {
    std::vector<double> x(1500);
    x[0] = 3;
    x[1400] = -4;
    const Projection found = project(static_cast<std::uint64_t>(seed), x);
    CHECK(found.squares == 25);
    CHECK(std::fabs(found.along) <= 7);
    sum += found.along;
    squares += found.along * found.along;
  }
  CHECK(std::fabs(sum / kSeeds) < 0.2);                 // 4 standard errors
  CHECK(std::fabs(squares / kSeeds - 25.0 / 3) < 0.6);  // the variance of uniform elements
}

TEST_CASE("every dtype is projected along the same vector") {
  constexpr std::int64_t kColumns = 2500;
  const Bytes x = test::constant_vector(2, kColumns, DType::kFloat64);
  const Projection exact = Projector(7)(3, x.data(), kColumns, DType::kFloat64);
  for (const DType dtype : {DType::kFloat16, DType::kBFloat16, DType::kFloat32}) {
    const Bytes same = test::constant_vector(2, kColumns, dtype);
    const Projection found = Projector(7)(3, same.data(), kColumns, dtype);
    CHECK(found.along == exact.along);
    CHECK(found.squares == exact.squares);
  }
  CHECK(Projector(7)(4, x.data(), kColumns, DType::kFloat64).along != exact.along);
  CHECK(Projector(8)(3, x.data(), kColumns, DType::kFloat64).along != exact.along);
}

TEST_CASE("an error of a hundred bounds is missed no more often than is said") {
  constexpr std::int64_t kColumns = 64;
  int missed = 0;
  constexpr int kSeeds = 10'000;
  for (int seed = 0; seed < kSeeds; ++seed) {
    const std::vector<double> error(kColumns, 12.5);  // its norm is 100
    missed += std::fabs(project(static_cast<std::uint64_t>(seed), error).along) <= 1;
  }
  CHECK(missed > 0);
  CHECK(missed <= 1.42 / 100 * kSeeds * 1.2);
}

}  // namespace byzccl::projector_test
