// SPDX-License-Identifier: MIT
// Tests aggregate() and explain() through their public interface.

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/error.hpp>
#include <byzccl/segments.hpp>
#include <cfloat>
#include <cmath>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/errors.hpp"
#include "support/every_rule.hpp"
#include "support/reference.hpp"
#include "support/sanitizers.hpp"
#include "support/stack.hpp"
#include "support/vectors_run.hpp"
#if defined(__linux__)
#include "support/pages.hpp"
#endif

namespace byzccl::aggregate_test {
namespace {

using test::message_of;
using test::Row;

const char* const kRules[] = {"mean",   "krum(f=2)",        "multi_krum(f=2)", "guarded_mean(f=2)",
                              "median", "trimmed_mean(f=2)"};

TEST_CASE("krum of the worked case, and its report") {
  const double values[7][2] = {{8, 2}, {8, 5}, {4, 6}, {2, 4}, {9, 2}, {4, 2}, {2, 1}};
  const auto rows = test::make_stack(7, 2, DType::kFloat32,
                                     [&](int i, std::int64_t column) { return values[i][column]; });
  float out[2];
  const Report report =
      explain(test::pointers(rows), 2, DType::kFloat32, Rule::parse(" krum( f = 2 )"), out);
  CHECK(out[0] == 2.0f);
  CHECK(out[1] == 4.0f);
  CHECK(report.rule == "krum(f=2)");
  CHECK(report.algorithm == "local");
  CHECK(report.n == 7);
  CHECK(report.d == 2);
  CHECK_FALSE(report.failed);
  CHECK(report.failure.empty());
  CHECK(report.weights == std::vector<double>{0, 0, 0, 1, 0, 0, 0});
  CHECK(report.scores == std::vector<double>{26, 36, 41, 25, 36, 29, 43});
  CHECK(report.distances.size() == 49);
  CHECK(report.distances[1] == 9);
  CHECK(report.reach.size() == 7);
  CHECK(report.broken.empty());
  CHECK(report.phases.size() == 3);
}

TEST_CASE("a report of a rule without distances has no distances") {
  const auto rows = test::random_stack(5, 3, DType::kFloat64);
  const Report report = explain(test::pointers(rows), 3, DType::kFloat64, Rule::parse("median"));
  CHECK(report.weights.empty());
  CHECK(report.scores.empty());
  CHECK(report.distances.empty());
  CHECK(report.typical_reach == 0);
  const Report mean = explain(test::pointers(rows), 3, DType::kFloat64, Rule::parse("mean"));
  CHECK(mean.weights == std::vector<double>(5, 0.2));
}

TEST_CASE("the shares of a rule with several rows of W are their mean") {
  const auto rows = test::random_stack(7, 50, DType::kFloat32);
  const Report report =
      explain(test::pointers(rows), 50, DType::kFloat32, Rule::parse("bulyan(f=1)"));
  double sum = 0;
  int chosen = 0;
  for (const double share : report.weights) {
    sum += share;
    chosen += share > 0;
  }
  CHECK(std::fabs(sum - 1) < 1e-12);
  CHECK(chosen == 5);
}

TEST_CASE("columns with more than f bad values are counted and NaN") {
  auto rows = test::random_stack(5, 40, DType::kFloat32);
  for (const int i : {0, 3}) rows[static_cast<std::size_t>(i)].set(11, std::nan(""));
  rows[2].set(39, HUGE_VAL);
  Row out(40, DType::kFloat32);
  const Report report = explain(test::pointers(rows), 40, DType::kFloat32,
                                Rule::parse("trimmed_mean(f=1)"), out.data());
  CHECK(report.nan_columns == 1);
  CHECK_FALSE(report.failed);
  for (std::int64_t i = 0; i < 40; ++i) CHECK(std::isnan(out.at(i)) == (i == 11));
}

TEST_CASE("in place, unaligned and on any number of threads the bits are the same") {
  const int before = threads();
  const std::int64_t d = 90'001;
  for (const DType dtype : test::kEveryDType) {
    for (const char* text : kRules) {
      CAPTURE(to_text(dtype), text);
      const Rule rule = Rule::parse(text);
      set_threads(1);
      const auto rows = test::random_stack(7, d, dtype);
      Row want(d, dtype);
      aggregate(test::pointers(rows), d, dtype, rule, want.data());
      set_threads(3);
      auto again = test::random_stack(7, d, dtype, 1, 1);
      aggregate(test::pointers(again), d, dtype, rule, again[2].data());
      CHECK(again[2].same_bits(want));
    }
  }
  set_threads(before);
}

TEST_CASE("no columns are an aggregate like any other") {
  const std::vector<const void*> x(7, nullptr);
  for (const char* text : kRules) {
    CAPTURE(text);
    const Rule rule = Rule::parse(text);
    CHECK_NOTHROW(aggregate(x, 0, DType::kFloat32, rule, nullptr));
    CHECK(explain(x, 0, DType::kFloat32, rule).d == 0);
  }
}

TEST_CASE("mistakes of the caller are reported with their numbers") {
  const auto rows = test::random_stack(3, 4, DType::kFloat32);
  std::vector<const void*> x = test::pointers(rows);
  float out[4];
  const Rule mean = Rule::parse("mean");
  CHECK(message_of<InvalidArgument>([&] {
          aggregate(x, -1, DType::kFloat32, mean, out);
        }).find("d = -1") != std::string::npos);
  CHECK(message_of<InvalidArgument>([&] {
          aggregate(x, 4, DType::kFloat32, mean, nullptr);
        }).find("null pointer for the output") != std::string::npos);
  x[1] = nullptr;
  CHECK(message_of<InvalidArgument>([&] {
          aggregate(x, 4, DType::kFloat32, mean, out);
        }).find("vector 1") != std::string::npos);
  CHECK_THROWS_AS(aggregate(x, 0, DType::kFloat32, Rule::parse("krum(f=2)"), out), InvalidArgument);
  CHECK_THROWS_AS(aggregate({}, 4, DType::kFloat32, mean, out), InvalidArgument);
  CHECK_THROWS_AS(set_threads(0), InvalidArgument);
}

/// Checks that segments of these lengths, which take the dtypes in turn, give the bits of their
/// concatenation in the dtype `wide`.
void check_segments(int n, const std::vector<Rule>& rules, const std::vector<std::int64_t>& lengths,
                    const std::vector<DType>& dtypes, DType wide, bool has_origin) {
  std::int64_t d = 0;
  for (const std::int64_t length : lengths) d += length;
  // In each piece, the previous output, the origin and the result follow the n vectors.
  std::vector<std::vector<Row>> pieces;
  std::vector<std::vector<const void*>> pointers;
  std::vector<Segment> segments;
  auto joined = test::random_stack(n + 1, d, wide);
  std::int64_t first = 0;
  for (std::size_t k = 0; k < lengths.size(); first += lengths[k++]) {
    const DType dtype = dtypes[k % dtypes.size()];
    test::SplitMix random(k);
    const auto value = [&](int, std::int64_t) {  // Differences from an origin are exact.
      return has_origin ? random.below(1 << 16) / 65536.0 : random.uniform();
    };
    auto& piece = pieces.emplace_back(test::make_stack(n + 3, lengths[k], dtype, value, 1));
    const auto& x = pointers.emplace_back(test::pointers(piece));
    segments.push_back({std::span(x).first(n), lengths[k], dtype, piece[n + 2].data(), x[n],
                        has_origin ? x[n + 1] : nullptr});
    for (int i = 0; i <= n; ++i) {
      for (std::int64_t c = 0; c < lengths[k]; ++c) {
        joined[i].set(first + c, piece[i].at(c) - (has_origin ? piece[n + 1].at(c) : 0));
      }
    }
  }
  const auto x = test::pointers(joined);
  std::vector<Vote> votes(n);
  votes[1].participates = false;
  const int before = threads();
  for (const Rule& rule : rules) {
    CAPTURE(to_text(rule), to_text(wide), has_origin);
    Row whole(d, wide);
    set_threads(1);
    const Report want = explain(std::span(x).first(n), d, wide, rule, whole.data(),
                                {.previous = x[n], .votes = votes});
    Report got;
    set_threads(3);
    aggregate_segments(segments, rule, {.votes = votes}, &got);
    CHECK(got.d == d);
    CHECK(got.weights == want.weights);
    CHECK(std::ranges::equal(std::as_bytes(std::span(got.distances)),
                             std::as_bytes(std::span(want.distances))));
    first = 0;
    for (std::size_t k = 0; k < lengths.size(); first += lengths[k++]) {
      Row rounded(lengths[k], segments[k].dtype);
      for (std::int64_t c = 0; c < lengths[k]; ++c) {
        rounded.set(c, whole.at(first + c) + (has_origin ? pieces[k][n + 1].at(c) : -0.0));
      }
      CHECK(pieces[k][n + 2].same_bits(rounded));
    }
  }
  set_threads(before);
}

TEST_CASE("segments give the bits of their concatenation") {
  using enum DType;
  const std::vector<std::int64_t> lengths{0, 5, 3300, 0, 1, 790, 1024, 33};
  const std::vector<Rule> rules = test::every_rule(7);
  for (const DType dtype : test::kEveryDType)
    check_segments(8, rules, lengths, {dtype}, dtype, false);
  check_segments(8, rules, lengths, {kFloat16}, kFloat32, true);
  for (const bool has_origin : {false, true}) {
    check_segments(8, rules, lengths, {kFloat16, kBFloat16, kFloat32}, kFloat32, has_origin);
    check_segments(8, rules, lengths, {kFloat32, kFloat64, kBFloat16}, kFloat64, has_origin);
  }
  // With so many vectors, a tile has several runs, and there is work for several threads.
  check_segments(130, {Rule::parse("arc+aksel")}, {4500, 900}, {kFloat32}, kFloat32, false);
  check_segments(258, {Rule::parse("clipped_mean(f=3)")}, {4200, 5100}, {kFloat32}, kFloat32,
                 false);
}

TEST_CASE("segments share their NaN columns and their previous output, and must agree in n") {
  const float one = 1, nan = std::nanf("");
  const void* const good[] = {&one, &one};
  const void* const bad[] = {&nan, &nan};
  float out[2];
  Segment segments[] = {{bad, 1, DType::kFloat32, out, &one},
                        {bad, 1, DType::kFloat32, out + 1, &nan}};
  Report report;
  aggregate_segments(segments, Rule::parse("median"), {}, &report);
  CHECK(report.nan_columns == 2);
  segments[0].x = segments[1].x = good;
  aggregate_segments(segments, Rule::parse("centered_clipping(tau=1)"));
  for (const float value : out) CHECK(std::fabs(value - std::sqrt(0.5f)) < 1e-6f);
  segments[1].x = {};
  CHECK(message_of<InvalidArgument>([&] { aggregate_segments(segments, Rule()); }) ==
        "every segment must have n = 2 vectors, got 0");
  CHECK(message_of<InvalidArgument>([] { aggregate_segments({}, Rule()); }) ==
        "aggregate needs at least one segment");
}

TEST_CASE("more than 256 vectors give the result of the reference") {
  // Small integers are exact in every dtype, and so are their distances, which often tie.
  test::SplitMix random(3);
  test::Matrix x(544, std::vector<double>(19));
  for (auto& row : x) {
    for (double& value : row) value = random.below(64);
  }
  x[300].assign(19, 4096);
  x[543][2] = std::nan("");
  for (const char* text :
       {"krum(f=260)", "multi_krum(f=9)", "guarded_mean(f=2)", "clipped_mean(f=2)",
        "geometric_median(iterations=3)", "median", "trimmed_mean(f=260)", "meamed(f=260)",
        "phocas(f=16)", "sign_majority"}) {
    const Rule rule = Rule::parse(text);
    const test::Answer want = test::reference(rule, x, DType::kFloat32);
    for (const DType dtype : {DType::kFloat16, DType::kFloat64}) {
      CAPTURE(text, to_text(dtype));
      const test::Result got = test::run(rule, x, dtype);
      CHECK(got.report.flagged == want.flagged);
      if (want.selected) CHECK(got.selected() == *want.selected);
      std::vector<double> distances;
      for (const auto& line : want.distances)
        distances.insert(distances.end(), line.begin(), line.end());
      if (dtype == DType::kFloat64) CHECK((got.report.distances == distances));
      for (std::size_t c = 0; c < want.out.size(); ++c) {
        CHECK(std::fabs(got.out[c] - want.out[c]) < (dtype == DType::kFloat64 ? 1e-9 : 0.02));
      }
    }
  }
}

TEST_CASE("more than 256 vectors have a shorter finite reach, so that their sums stay finite") {
  test::Matrix x(257, {0.0});
  x[0][0] = std::sqrt(DBL_MAX / 4096);
  CHECK(test::run(Rule::parse("krum(f=0)"), x, DType::kFloat64).report.failed);
  x.pop_back();
  CHECK_FALSE(test::run(Rule::parse("krum(f=0)"), x, DType::kFloat64).report.failed);
}

TEST_CASE("each rule states its limit, against which only participants count") {
  const auto refusal = [](const char* rule, std::size_t n) {
    std::vector<Vote> votes(n + 1);
    votes[0].participates = false;
    const std::vector<const void*> x(n + 1);
    return message_of<InvalidArgument>(
        [&] { aggregate(x, 0, DType::kFloat32, Rule::parse(rule), nullptr, {.votes = votes}); });
  };
  CHECK(refusal("median", 4096).empty());
  CHECK(refusal("median", 4097).starts_with("median needs 1 <= n <= 4096, got n = 4097"));
  CHECK(refusal("medoid", 256).empty());
  CHECK(refusal("medoid", 257).starts_with("medoid needs 1 <= n <= 256, got n = 257"));
  CHECK(refusal("arc+mean", 257).starts_with("mean after a pre-aggregation needs 1 <= n <= 256"));
}

#if defined(__linux__)
TEST_CASE("more than 2^31 columns", "[large]") {
  if (test::kSampled) {
    WARN("left to `make ctest-whole`, because it is slow");
    return;
  }
  const std::int64_t d = (std::int64_t{1} << 31) + 5;
  const std::size_t bytes = static_cast<std::size_t>(d) * sizeof(Float16);
  test::ZeroPages a(bytes), b(bytes), sum(bytes), window(bytes);
  sum.alias();
  window.alias();
  const auto at = [](test::ZeroPages& row, std::int64_t column) -> Float16& {
    return static_cast<Float16*>(row.data())[column];
  };
  const std::int64_t planted[] = {0, 1, (std::int64_t{1} << 30) + 1, d - 6, d - 5, d - 1};
  for (const std::int64_t column : planted) {
    at(a, column) = narrow<Float16>(3.0f);
    at(b, column) = narrow<Float16>(5.0f);
  }
  const void* x[] = {a.data(), b.data()};
  const Report report =
      explain(x, d, DType::kFloat16, Rule::parse("guarded_mean(f=0)"), sum.data());
  CHECK(report.distances[1] == 4.0 * 6);
  for (const std::int64_t column : planted) CHECK(widen(at(sum, column)) == 4.0f);
  CHECK(widen(at(sum, d - 2)) == 0.0f);
  aggregate(x, d, DType::kFloat16, Rule::parse("median"), window.data());
  for (const std::int64_t column : planted) CHECK(widen(at(window, column)) == 4.0f);
  CHECK(widen(at(window, d - 2)) == 0.0f);
}
#endif

}  // namespace
}  // namespace byzccl::aggregate_test
