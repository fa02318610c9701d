// SPDX-License-Identifier: MIT
// Tests the properties that every rule has for all inputs (bounds, limited harm from one bad rank,
// failing closed, permutation invariance), and the worked cases in docs/rules.md.

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>
#include <limits>
#include <numeric>
#include <string>

#include "support/catch.hpp"
#include "support/reference_columns.hpp"
#include "support/vectors_run.hpp"

namespace rule_properties_test {
namespace {

using byzccl::DType;
using byzccl::kind_of;
using byzccl::Rule;
using byzccl::RuleKind;
using byzccl::test::draw;
using byzccl::test::Family;
using byzccl::test::Matrix;
using byzccl::test::Random;
using byzccl::test::run;

namespace rules = byzccl::rules;

constexpr double kNan = std::numeric_limits<double>::quiet_NaN();
constexpr DType kFloat = DType::kFloat32;

Rule with_f(RuleKind kind, int f) {
  Rule rule{.kind = kind};
  if (kind != kind_of<rules::Mean>) rule.f = f;
  if (kind == kind_of<rules::CenteredClipping>) rule.tau = 2;
  return rule;
}

// The smallest n that the rule accepts.
int fewest(RuleKind kind, int f) {
  if (kind == kind_of<rules::Mean>) return 1;
  if (kind == kind_of<rules::Bulyan> || kind == kind_of<rules::MultiBulyan>) return 4 * f + 3;
  return kind == kind_of<rules::Krum> || kind == kind_of<rules::MultiKrum> ? 2 * f + 3 : 2 * f + 1;
}

bool uses_distances(RuleKind kind) {
  return kind != kind_of<rules::Mean> && kind != kind_of<rules::Median> &&
         kind != kind_of<rules::TrimmedMean> && kind != kind_of<rules::Meamed> &&
         kind != kind_of<rules::Phocas> && kind != kind_of<rules::SignMajority>;
}

// The index of the first vector that is not bad.
int good_row(const Matrix& x) {
  int i = 0;
  while (!std::all_of(x[i].begin(), x[i].end(), [](double v) { return std::fabs(v) < 10; })) ++i;
  return i;
}

Matrix column(const std::vector<double>& values) {
  Matrix x;
  for (const double value : values) x.push_back({value});
  return x;
}

double value_of(const std::string& rule, const std::vector<double>& values) {
  return run(Rule::parse(rule), column(values), kFloat).out[0];
}

}  // namespace

TEST_CASE("Bounds on n are those of the definitions, and a refusal gives the numbers") {
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    if (info.kind == kind_of<rules::Mean>) continue;
    const int least = fewest(info.kind, 0);
    CHECK(info.bound.text.starts_with(
        byzccl::concat("n >= ", fewest(info.kind, 1) - least, " f + ", least)));
    for (int n = 0; n <= std::max(20, fewest(info.kind, 5)); ++n) {
      for (int f = 0; f <= 10; ++f) {
        CAPTURE(info.name, n, f);
        std::string message;
        try {
          const int planned_f = plan(with_f(info.kind, f), n).f;
          CHECK(planned_f == f);
        } catch (const byzccl::InvalidArgument& error) {
          message = error.what();
        }
        CHECK(message.empty() == (n >= fewest(info.kind, f)));
        const std::string numbers = byzccl::concat("got n = ", n, ", f = ", f);
        CHECK((message.empty() || n == 0 || message.find(numbers) != std::string::npos));
      }
    }
  }
}

TEST_CASE("guarded_mean and clipped_mean are the mean, bit for bit, where nothing is flagged") {
  Random random(5);
  for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16, DType::kFloat64}) {
    for (const int n : {1, 2, 3, 8, 13, 64}) {
      const Matrix x = draw(Family::kGaussian, n, 0, 1025, dtype, random).x;
      for (const RuleKind kind : {kind_of<rules::GuardedMean>, kind_of<rules::ClippedMean>}) {
        const Rule rule = with_f(kind, (n - 1) / 2);
        const auto got = run(rule, x, dtype);
        CAPTURE(to_text(rule), n, to_text(dtype));
        REQUIRE(got.report.flagged.empty());
        CHECK(got.bytes == run(Rule{}, x, dtype).bytes);
      }
    }
  }
}

TEST_CASE("clipped_mean is the mean of the finite rows, bit for bit, where it scales none down") {
  Random random(10);
  for (const DType dtype : {DType::kFloat32, DType::kFloat16, DType::kBFloat16, DType::kFloat64}) {
    // Row 0 is an outlier, but it is shorter than the others.
    Matrix x = draw(Family::kGaussian, 7, 0, 1025, dtype, random).x;
    for (std::size_t i = 1; i < x.size(); ++i) {
      for (double& value : x[i]) value = byzccl::test::quantise(value + 20, dtype);
    }
    const auto mean = run(Rule{}, x, dtype);
    x.emplace_back(1025, kNan);
    const auto got = run(Rule::parse("clipped_mean(f=2)"), x, dtype);
    CAPTURE(to_text(dtype));
    CHECK(got.report.flagged == std::vector<int>{0, 7});
    CHECK(got.bytes == mean.bytes);
  }
}

TEST_CASE("Worked cases: clipped_mean") {
  const auto weights_of = [](double last) {
    const Matrix x = column({1, 2, 3, 4, last});
    return run(Rule::parse("clipped_mean(f=1)"), x, kFloat).report.weights;
  };
  // The lower median of the norms 1, 2, 3 and 4 is 2.
  CHECK(weights_of(128) == std::vector<double>{0.2, 0.2, 0.2, 0.2, 0.2 / 64});
  CHECK(std::fabs(value_of("clipped_mean(f=1)", {1, 2, 3, 4, 128}) - 2.4) < 1e-6);
  CHECK(std::fabs(value_of("clipped_mean(f=1)", {1, 2, 3, 4, -1e18}) - 1.6) < 1e-6);  // broken
  for (const double dropped : {1e30, kNan}) {  // The square of 1e30 overflows in float32.
    CHECK(weights_of(dropped) == std::vector<double>{0.25, 0.25, 0.25, 0.25, 0});
  }
  // The others have the mean 2.5, and their distances from it have the lower median 0.5.
  const char* const centered = "clipped_mean(f=1,centered=1)";
  CHECK(std::fabs(value_of(centered, {1, 2, 3, 4, 128}) - 2.6) < 1e-6);
  CHECK(std::fabs(value_of(centered, {101, 102, 103, 104, -1e18}) - 102.4) < 1e-4);
  CHECK(value_of(centered, {1, 2, 3, 4, kNan}) == 2.5);
  CHECK(value_of(centered, {7, 7, 7, 7, 9}) == 7);
}

TEST_CASE("One rank that sends NaN, infinity or huge values never makes the output so") {
  Random random(6);
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    if (info.kind == kind_of<rules::Mean>) continue;
    for (const Family family : {Family::kNan, Family::kInfinite, Family::kHuge}) {
      for (int f = 1; f <= 3; ++f) {
        for (int n = fewest(info.kind, f); n <= fewest(info.kind, f) + 2; ++n) {
          const Matrix x = draw(family, n, f, 33, kFloat, random).x;
          const auto got = run(with_f(info.kind, f), x, kFloat, {.own = good_row(x)});
          CAPTURE(info.name, name(family), n, f);
          CHECK(!got.report.failed);
          CHECK(std::all_of(got.out.begin(), got.out.end(),
                            [](double v) { return std::fabs(v) < 10; }));
        }
      }
    }
  }
}

TEST_CASE("More than f bad rows: a rule over distances fails closed and says so") {
  Random random(7);
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    if (info.kind == kind_of<rules::Mean>) continue;
    for (int f = 0; f <= 3; ++f) {
      const int n = fewest(info.kind, f) + 1;  // a single row has no distances that could fail
      const DType dtype = f == 2 ? DType::kFloat16 : kFloat;
      Matrix x = draw(Family::kGaussian, n, f, 7, dtype, random).x;
      for (int bad = 0; bad <= f; ++bad) x[n - 1 - bad].assign(7, kNan);
      // For a rule over distances, one bad column spoils the row.
      if (uses_distances(info.kind)) std::fill_n(x[n - 1].begin(), 6, 0.5);
      const auto got = run(with_f(info.kind, f), x, dtype);
      CAPTURE(info.name, n, f);
      CHECK(std::all_of(got.out.begin(), got.out.end(), [](double v) { return std::isnan(v); }));
      if (uses_distances(info.kind)) {
        CHECK(got.report.failed);
        CHECK(!got.report.failure.empty());
        CHECK(static_cast<int>(got.report.broken.size()) == n);
        CHECK(got.report.weights == std::vector<double>(n, 0.0));
        CHECK(got.report.nan_columns == 0);
      } else {
        CHECK(got.report.nan_columns == 7);
      }
    }
  }
}

TEST_CASE("A permutation of the ranks permutes the choice and keeps the output") {
  Random random(8);
  // Use f = 3. With a smaller f, bulyan's last rounds count one neighbour, so two mutually nearest
  // rows always tie.
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    const int n = fewest(info.kind, 3) + 3;
    const Rule rule = with_f(info.kind, 3);
    Matrix x = draw(Family::kGraded, n, 3, 31, DType::kFloat64, random).x;
    while (byzccl::test::reference(rule, x, DType::kFloat64).margin < 1e-6) {
      x = draw(Family::kGraded, n, 3, 31, DType::kFloat64, random).x;
    }
    std::vector<int> order(static_cast<std::size_t>(n));
    std::iota(order.begin(), order.end(), 0);
    std::shuffle(order.begin(), order.end(), random);
    Matrix moved;
    for (const int i : order) moved.push_back(x[i]);
    const auto before = run(rule, x, DType::kFloat64);
    const auto own = std::find(order.begin(), order.end(), 0) - order.begin();
    const auto after = run(rule, moved, DType::kFloat64, {.own = static_cast<int>(own)});
    std::vector<int> selected;
    for (const int i : after.selected()) selected.push_back(order[i]);
    std::sort(selected.begin(), selected.end());
    CAPTURE(info.name, n);
    CHECK(selected == before.selected());
    for (std::size_t c = 0; c < x[0].size(); ++c) {
      CHECK(std::fabs(before.out[c] - after.out[c]) < 1e-9);
    }
  }
}

TEST_CASE("Worked cases: Krum") {
  const Matrix x{{8, 2}, {8, 5}, {4, 6}, {2, 4}, {9, 2}, {4, 2}, {2, 1}};
  const auto paper = run(Rule::parse("krum(f=2)"), x, kFloat);
  CHECK(paper.report.scores == std::vector<double>{26, 36, 41, 25, 36, 29, 43});
  CHECK(paper.out == x[3]);
  const auto four = run(Rule::parse("krum(f=2,neighbors=4)"), x, kFloat);
  CHECK(four.report.scores == std::vector<double>{58, 61, 70, 62, 77, 45, 80});
  CHECK(four.out == x[5]);
  const auto line = run(Rule::parse("krum(f=1)"), column({9, 4, 11, 5, 12}), kFloat);
  CHECK(line.report.scores == std::vector<double>{13, 26, 5, 17, 10});
  CHECK(line.selected() == std::vector<int>{2});
}

TEST_CASE("Worked cases: columns") {
  CHECK(value_of("median", {1, 2, 3, 10}) == 2.5);
  CHECK(value_of("trimmed_mean(f=1)", {1, 2, 3, 10}) == 2.5);
  CHECK(value_of("meamed(f=1)", {1, 2, 3, 10}) == 2);
  CHECK(value_of("median", {1, 2, 3, kNan}) == 2.5);
  CHECK(value_of("trimmed_mean(f=1)", {1, 2, 3, kNan}) == 2.5);
  double margin = 1;
  CHECK(byzccl::test::nearest({0, 0, 5, 5, 5}, 5, 4, margin) == std::vector<double>{0, 5, 5, 5});
}

TEST_CASE("Worked cases: far rows") {
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    if (info.kind == kind_of<rules::Mean>) continue;
    CAPTURE(info.name);
    for (const double bad : {1e30, kNan, 1e18}) {
      CHECK(value_of(to_text(with_f(info.kind, 1)), {0, 0, 0, 0, 0, 0, bad}) == 0);
    }
    if (fewest(info.kind, 2) > 7) continue;
    const Matrix x = column({0, 1, 2, 3, 4, 1.2e19, -1.2e19});
    const auto got = run(with_f(info.kind, 2), x, kFloat);
    CHECK((got.out[0] >= 0 && got.out[0] <= 4));
    if (uses_distances(info.kind)) CHECK(got.report.broken == std::vector<int>{5, 6});
  }
  const auto equal = run(Rule::parse("guarded_mean(f=2)"), column({3, 7, 3, 3, 4}), kFloat);
  CHECK(equal.report.typical_reach == 0);
  CHECK(equal.report.broken == std::vector<int>{1, 4});
  CHECK(equal.out[0] == 3);
}

}  // namespace rule_properties_test
