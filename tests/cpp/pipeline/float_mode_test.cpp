// SPDX-License-Identifier: MIT
// Checks that results do not depend on whether the caller flushes denormals, and that the caller's
// floating-point mode is restored.

#include <byzccl/aggregate.hpp>
#include <byzccl/attack.hpp>
#include <cstdint>
#include <vector>
#if defined(__x86_64__)
#include <xmmintrin.h>
#endif

#include "support/catch.hpp"
#include "support/stack.hpp"

namespace byzccl::float_mode_test {
namespace {

#if defined(__x86_64__)
constexpr std::uint64_t kFlush = 0x8040;  // denormal results and operands are zero
std::uint64_t mode() { return _mm_getcsr(); }
void set_mode(std::uint64_t value) { _mm_setcsr(static_cast<unsigned>(value)); }
#else  // AArch64, as in csrc/device/cpu/float_mode.hpp
constexpr std::uint64_t kFlush = std::uint64_t{1} << 24;
std::uint64_t mode() {
  std::uint64_t value = 0;
  asm volatile("mrs %0, fpcr" : "=r"(value));
  return value;
}
void set_mode(std::uint64_t value) { asm volatile("msr fpcr, %0" : : "r"(value)); }
#endif

/// Calls fn with denormals flushed to zero. @returns whether fn left that mode unchanged.
template <class Function>
bool flushing_denormals(Function fn) {
  const std::uint64_t before = mode();
  const std::uint64_t flushing = before | kFlush;
  set_mode(flushing);
  fn();
  const std::uint64_t after = mode();
  set_mode(before);
  return after == flushing;
}

std::vector<test::Row> near_zero(double scale) {
  return test::make_stack(5, 1, DType::kFloat64, [&](int i, std::int64_t) {
    return scale * (i == 4 ? 5 : 1 + 0.1 * i * i);
  });
}

TEST_CASE("krum over float64 distances that are denormal has the same winner and bits") {
  // Differences are 1e-161 and more, so their squares are denormal or only just normal.
  const auto rows = near_zero(1e-160);
  const Rule rule = Rule::parse("krum(f=1)");
  test::Row want(1, DType::kFloat64);
  const Report report = explain(test::pointers(rows), 1, DType::kFloat64, rule, want.data());
  REQUIRE(report.distances[1] > 0);
  REQUIRE(report.weights == std::vector<double>{0, 1, 0, 0, 0});

  test::Row out(1, DType::kFloat64);
  Report flushed;
  CHECK(flushing_denormals(
      [&] { flushed = explain(test::pointers(rows), 1, DType::kFloat64, rule, out.data()); }));
  CHECK(flushed.weights == report.weights);
  CHECK(flushed.scores == report.scores);
  CHECK(flushed.distances == report.distances);
  CHECK(out.same_bits(want));

  test::Row aggregated(1, DType::kFloat64);
  CHECK(flushing_denormals(
      [&] { aggregate(test::pointers(rows), 1, DType::kFloat64, rule, aggregated.data()); }));
  CHECK(aggregated.same_bits(want));
}

TEST_CASE("an adversary of denormal vectors sends the same bits") {
  const auto rows = near_zero(1e-310);
  const Attack attack = Attack::parse("ipm");
  test::Row want(1, DType::kFloat64);
  test::Row out(1, DType::kFloat64);
  craft(attack, test::pointers(rows), 1, DType::kFloat64, {.n = 6, .f = 1}, want.data());
  REQUIRE(want.at(0) < 0);
  CHECK(flushing_denormals([&] {
    craft(attack, test::pointers(rows), 1, DType::kFloat64, {.n = 6, .f = 1}, out.data());
  }));
  CHECK(out.same_bits(want));
}

}  // namespace
}  // namespace byzccl::float_mode_test
