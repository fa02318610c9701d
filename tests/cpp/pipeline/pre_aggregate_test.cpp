// SPDX-License-Identifier: MIT
// Tests pre_aggregate(): compares its rows with the reference, and a rule over these rows with the
// same rule after the pre-aggregations.

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/error.hpp>
#include <cmath>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/errors.hpp"
#include "support/reference_pre_aggregations.hpp"
#include "support/sanitizers.hpp"
#include "support/stack.hpp"
#include "support/vectors.hpp"

namespace pre_aggregate_test {
namespace {

using byzccl::DType;
using byzccl::PreAggregations;
using byzccl::Rule;
using byzccl::test::Family;
using byzccl::test::kFamilies;
using byzccl::test::Matrix;
using byzccl::test::Packed;
using byzccl::test::Random;

using Bytes = std::vector<std::byte>;

struct Made {
  std::vector<Bytes> rows;
  std::vector<const void*> pointers() const {
    std::vector<const void*> all;
    for (const Bytes& row : rows) all.push_back(row.data());
    return all;
  }
};

Made made(const std::string& before, std::span<const void* const> x, std::size_t d, DType dtype,
          std::int64_t step = 0) {
  const auto parsed = PreAggregations::parse(before);
  Made result;
  result.rows.resize(static_cast<std::size_t>(byzccl::plan(parsed, static_cast<int>(x.size())).n),
                     Bytes(d * size_of(dtype)));
  std::vector<void*> out;
  for (Bytes& row : result.rows) out.push_back(row.data());
  byzccl::pre_aggregate(x, static_cast<std::int64_t>(d), dtype, parsed, out, {.step = step});
  return result;
}

Bytes aggregate(const std::string& rule, std::span<const void* const> x, std::size_t d, DType dtype,
                std::int64_t step = 0) {
  Bytes out(d * size_of(dtype));
  byzccl::aggregate(x, static_cast<std::int64_t>(d), dtype, Rule::parse(rule), out.data(),
                    {.own = 0, .step = step});
  return out;
}

const std::vector<std::string> kBefore{"bucketing(s=2)",
                                       "bucketing(s=3,seed=9)",
                                       "clip(tau=0.5)",
                                       "arc(f=2)",
                                       "nnm(f=2)",
                                       "bucketing(s=2)+clip(tau=1)",
                                       "bucketing(s=2)+arc(f=1)",
                                       "bucketing(s=2)+nnm(f=1)",
                                       "arc(f=2)+nnm(f=2)",
                                       "clip(tau=2)+nnm(f=1)",
                                       "bucketing(s=2)+clip(tau=2)+nnm(f=1)",
                                       "bucketing(s=1)+arc(f=2)+nnm(f=1)"};

bool has_zeros(const byzccl::test::Matrix& x) {
  return std::any_of(x.begin(), x.end(), [](const std::vector<double>& row) {
    return std::all_of(row.begin(), row.end(), [](double value) { return value == 0; });
  });
}

std::string message_of(const std::string& text) {
  return byzccl::test::message_of<byzccl::InvalidArgument>([&] { PreAggregations::parse(text); });
}

}  // namespace

TEST_CASE("The rows that pre-aggregations make are those of the reference") {
  Random random(17);
  int compared = 0;
  int absent = 0;
  for (int round = 0; round < 6; ++round) {
    for (int family = 0; family < kFamilies; ++family) {
      for (const std::string& before : kBefore) {
        for (const DType dtype : byzccl::test::kEveryDType) {
          const int n = 6 + static_cast<int>(random() % 7);
          const std::size_t d = 1 + random() % 40;
          const auto drawn =
              draw(static_cast<Family>(family), n, 2, static_cast<int>(d), dtype, random);
          CAPTURE(family, before, to_text(dtype), n, d);
          const Rule rule = Rule::parse(before + "+mean");
          const auto want = byzccl::test::apply_pre_aggregations(rule, drawn.x, dtype, round);
          const bool exact = dtype == DType::kFloat64;
          // Whether norms of 1e19 overflow in float32 depends on how many lanes add them.
          if (static_cast<Family>(family) == Family::kColluders && !exact) continue;
          if (want.margin < (exact ? 1e-9 : 1e-3)) continue;  // rounding decides the neighbours
          // Scaled rows are all equally far from a zero row, so rounding decides there too.
          if (rule.before.scaling && rule.before.nnm && has_zeros(drawn.x)) continue;
          ++compared;
          const Packed packed(drawn.x, dtype);
          const Made got = made(before, packed.rows(), d, dtype, round);
          REQUIRE(got.rows.size() == want.y.size());
          double largest = 0;
          for (const auto& row : drawn.x) {
            for (const double value : row) {
              if (std::isfinite(value)) largest = std::max(largest, std::fabs(value));
            }
          }
          for (std::size_t i = 0; i < want.y.size(); ++i) {
            const auto row = byzccl::test::unpack(got.rows[i], dtype);
            for (std::size_t c = 0; c < d; ++c) {
              const double expected = want.failed ? NAN : want.y[i][c];
              absent += std::isnan(expected);
              if (std::isnan(expected)) {
                REQUIRE(std::isnan(row[c]));
              } else if (std::isfinite(expected) &&
                         std::isfinite(byzccl::test::quantise(expected, dtype))) {
                const double rounding = byzccl::test::half_ulp(expected, dtype) * (1 + 1e-6);
                REQUIRE(std::fabs(row[c] - expected) <=
                        rounding + (exact ? 1e-11 : 4e-6) * largest);
              } else {
                REQUIRE(!std::isfinite(row[c]));
              }
            }
          }
        }
      }
    }
  }
  CHECK(compared > 1500);
  CHECK(absent > 100);
}

TEST_CASE("A column rule over the rows is the rule behind the pre-aggregations, to the bit") {
  Random random(18);
  for (int family = 0; family < kFamilies; ++family) {
    for (const std::string& before : kBefore) {
      for (const DType dtype : {DType::kFloat32, DType::kFloat64}) {
        for (const std::string rule :
             {"median", "trimmed_mean(f=1)", "meamed(f=1)", "phocas(f=1)"}) {
          CAPTURE(family, before, to_text(dtype), rule);
          const int n = 7 + static_cast<int>(random() % 5);
          const std::size_t d = 1 + random() % (byzccl::test::kInstrumented ? 200 : 2000);
          const auto drawn =
              draw(static_cast<Family>(family), n, 2, static_cast<int>(d), dtype, random);
          const Packed packed(drawn.x, dtype);
          const Bytes behind = aggregate(before + "+" + rule, packed.rows(), d, dtype, 3);
          const Made rows = made(before, packed.rows(), d, dtype, 3);
          const auto one = byzccl::test::unpack(behind, dtype);
          const auto other =
              byzccl::test::unpack(aggregate(rule, rows.pointers(), d, dtype), dtype);
          for (std::size_t c = 0; c < d; ++c) {
            REQUIRE((one[c] == other[c] || (std::isnan(one[c]) && std::isnan(other[c]))));
          }
        }
      }
    }
  }
}

TEST_CASE("A distance rule or the mean over the rows is the rule behind them, but for rounding") {
  Random random(19);
  int compared = 0;
  for (const Family family : {Family::kGaussian, Family::kOffset, Family::kGraded, Family::kFar}) {
    for (const std::string& before : kBefore) {
      for (const std::string rule : {"mean", "krum(f=1)", "multi_krum(f=1)", "mda(f=1)",
                                     "geometric_median(f=1)", "faba(f=1)", "monna(f=1)"}) {
        for (int round = 0; round < 4; ++round) {
          if (rule == "monna(f=1)" && before.starts_with("bucketing")) continue;
          const int n = 13 + static_cast<int>(random() % 3);
          const std::size_t d = 30;
          const auto drawn = draw(family, n, 1, static_cast<int>(d), DType::kFloat64, random);
          CAPTURE(static_cast<int>(family), before, rule, n);
          const Rule whole = Rule::parse(before + "+" + rule);
          const auto want = byzccl::test::reference(whole, drawn.x, DType::kFloat64, 0, round);
          const auto given =
              byzccl::test::apply_pre_aggregations(whole, drawn.x, DType::kFloat64, round);
          const bool all = given.present.size() == given.y.size();
          if (want.margin < 1e-6 || (rule == "mean" && !all)) continue;
          ++compared;
          const Packed packed(drawn.x, DType::kFloat64);
          const Made rows = made(before, packed.rows(), d, DType::kFloat64, round);
          const auto behind = byzccl::test::unpack(
              aggregate(before + "+" + rule, packed.rows(), d, DType::kFloat64, round),
              DType::kFloat64);
          const auto over = byzccl::test::unpack(
              aggregate(rule, rows.pointers(), d, DType::kFloat64), DType::kFloat64);
          for (std::size_t c = 0; c < d; ++c) {
            REQUIRE(std::fabs(behind[c] - over[c]) <=
                    1e-9 * (1 + want.magnitude[c]) + 2 * want.slack);
          }
        }
      }
    }
  }
  CHECK(compared > 800);
}

TEST_CASE("A f that is left out is the largest that the rows allow") {
  CHECK(byzccl::plan(PreAggregations::parse("nnm"), 7).nnm_f == 3);
  CHECK(byzccl::plan(PreAggregations::parse("bucketing(s=2)+nnm"), 7).nnm_f == 1);
  CHECK(byzccl::plan(PreAggregations::parse("bucketing(s=2)"), 7).n == 4);
}

TEST_CASE("Threads do not change the rows") {
  Random random(20);
  const auto drawn = draw(Family::kGaussian, 7, 2, 50000, DType::kFloat32, random);
  const Packed packed(drawn.x, DType::kFloat32);
  const int before = byzccl::threads();
  byzccl::set_threads(1);
  const Made one = made("arc+nnm", packed.rows(), 50000, DType::kFloat32);
  byzccl::set_threads(3);
  const Made three = made("arc+nnm", packed.rows(), 50000, DType::kFloat32);
  byzccl::set_threads(before);
  CHECK(one.rows == three.rows);
}

TEST_CASE("Text of pre-aggregations, both ways") {
  for (const char* text : {"nnm", "arc(f=2)+nnm", "bucketing(s=2,seed=7)+clip(tau=0.5)+nnm(f=1)"}) {
    CHECK(to_text(PreAggregations::parse(text)) == text);
    CHECK(PreAggregations::parse(to_text(PreAggregations::parse(text))) ==
          PreAggregations::parse(text));
  }
  CHECK(to_text(PreAggregations::parse(" nnm ( f = 02 ) ")) == "nnm(f=2)");
  CHECK(to_text(PreAggregations{}).empty());
  CHECK(message_of("nnm+krum(f=2)") ==
        "krum is a rule, and pre_aggregate takes none: \"nnm+krum(f=2)\"");
  CHECK(message_of("mnn") == "unknown pre-aggregation \"mnn\"; known: bucketing, clip, arc, nnm");
  CHECK(message_of("nnm+arc").find("pre-aggregations come in the order") != std::string::npos);
  CHECK(message_of("") ==
        "cannot read the pre-aggregations \"\": expected a pre-aggregation, but it ends");
  CHECK(message_of("nnm+").find("cannot read the pre-aggregations \"nnm+\"") != std::string::npos);
  CHECK(message_of("clip") == "clip needs tau");
  CHECK(message_of("nnm(f=-1)") == "nnm needs f >= 0, got f = -1");
  CHECK(message_of(std::string(401, 'a')) ==
        "the text of pre-aggregations has at most 400 characters, got 401");
}

TEST_CASE("What cannot be made is refused, with the numbers") {
  const std::vector<float> values(4, 1.0f);
  const std::vector<const void*> x(4, values.data());
  std::vector<float> made_of(8);
  std::vector<void*> out{made_of.data(), made_of.data() + 4};
  const auto message = [&](const PreAggregations& before, std::span<const void* const> vectors,
                           std::int64_t d, std::span<void* const> to, std::int64_t step = 0) {
    return byzccl::test::message_of<byzccl::InvalidArgument>(
        [&] { byzccl::pre_aggregate(vectors, d, DType::kFloat32, before, to, {.step = step}); });
  };
  const auto pairs = PreAggregations::parse("bucketing(s=2)");
  CHECK(message(pairs, x, 4, out).empty());
  CHECK(made_of == std::vector<float>(8, 1.0f));
  CHECK(message(pairs, x, 0, std::vector<void*>(2, nullptr)).empty());
  CHECK(message(pairs, x, 4, std::span(out).first(1)) ==
        "pre_aggregate makes 2 rows of n = 4, got 1 outputs");
  CHECK(message(pairs, x, 4, std::vector<void*>(2, nullptr)).find("null output") !=
        std::string::npos);
  CHECK(message(pairs, std::vector<const void*>(4, nullptr), 4, out).find("null pointer") !=
        std::string::npos);
  CHECK(message(pairs, x, -1, out) == "pre_aggregate needs d >= 0, got d = -1");
  CHECK(message(pairs, x, 4, out, -1) == "step must not be negative, got -1");
  CHECK(message(pairs, {}, 4, out) == "pre_aggregate needs 1 <= n <= 256, got n = 0");
  CHECK(message({}, x, 4, out) ==
        "pre_aggregate needs a pre-aggregation: bucketing, clip, arc or nnm");
  CHECK(message(PreAggregations::parse("bucketing(s=2)+nnm(f=1)"), x, 4, out) ==
        "nnm needs n >= 2 f + 1, got n = 2 (n = 4 before bucketing), f = 1");
}

}  // namespace pre_aggregate_test
