// SPDX-License-Identifier: MIT
// Compares what all_reduce_perf expects with the aggregate of the whole vectors.

#include "benchmarks/all_reduce_perf/vectors.hpp"

#include <algorithm>
#include <byzccl/aggregate.hpp>
#include <byzccl/rule.hpp>
#include <cstring>
#include <span>
#include <string>
#include <vector>

#include "tests/cpp/support/catch.hpp"

namespace byzccl::bench::vectors_test {
namespace {

Options options_of(const std::string& rule, const std::string& attack, int byzantine) {
  Options options;
  options.gpus = 7;
  options.rule = rule;
  options.attack = attack;
  options.byzantine = byzantine;
  return options;
}

struct Whole {
  Report report;
  Vector result;
};

Whole aggregate_whole(const Options& options, DType dtype, std::int64_t d) {
  Whole whole{{}, Vector(d * size_of(dtype))};
  std::vector<Vector> x(options.ranks(), whole.result);
  std::vector<const void*> rows;
  for (int rank = 0; rank < options.ranks(); ++rank) {
    const Vector period = make_period(options, dtype, d, rank);
    for (std::size_t at = 0; at < x[rank].size(); at += period.size())
      std::memcpy(&x[rank][at], period.data(), std::min(period.size(), x[rank].size() - at));
    rows.push_back(x[rank].data());
  }
  whole.report =
      explain(rows, d, dtype, Rule::parse(options.rule), whole.result.data(), {.step = 3});
  whole.report.step = 3;
  return whole;
}

TEST_CASE("a short stand-in gives the result of the whole vectors") {
  const char* const rule =
      GENERATE("krum(f=1)", "mda(f=1)", "bulyan(f=1)", "median(f=1)", "mean",
               "arc+nnm+geometric_median(f=1)", "geometric_median", "nnm+trimmed_mean(f=1)",
               "arc+median(f=1)", "clipped_mean(f=1,centered=1)", "centered_clipping(tau=900)",
               "bucketing(s=2)+median(f=1)");
  const std::string attack = GENERATE("", "sign_flip", "alie", "nan", "constant(value=30000)");
  const Options options = options_of(rule, attack, attack.empty() ? 0 : 1);
  for (const DType dtype : {DType::kFloat16, DType::kBFloat16, DType::kFloat32, DType::kFloat64}) {
    for (const std::int64_t d : {std::int64_t{1}, 5 * kPeriod, 38 * kPeriod + 4000}) {
      CAPTURE(rule, attack, to_text(dtype), d);
      const Whole whole = aggregate_whole(options, dtype, d);
      CHECK(Expected(options, dtype, d, whole.report).count_wrong(whole.result, 0) == 0);
    }
  }
}

TEST_CASE("one wrong bit is found in any period and any part of the result") {
  constexpr std::int64_t kColumns = 21 * kPeriod + 17;
  const Options options = options_of("bulyan(f=1)", "sign_flip", 1);
  Whole whole = aggregate_whole(options, DType::kFloat32, kColumns);
  const Expected expected(options, DType::kFloat32, kColumns, whole.report);
  const auto from = [&](std::int64_t first) {
    return std::span(whole.result).subspan(first * sizeof(float));
  };
  CHECK(expected.count_wrong(from(5000), 5000) == 0);
  CHECK(expected.count_wrong(from(4096), 0) > kColumns / 2);
  for (const std::int64_t column : {std::int64_t{0}, kPeriod, 7 * kPeriod - 1, kColumns - 1})
    from(column)[0] ^= std::byte{1};
  CHECK(expected.count_wrong(from(0), 0) == 4);
  CHECK(expected.count_wrong(from(5000), 5000) == 2);
}

TEST_CASE("the result of another decision is wrong") {
  constexpr std::int64_t kColumns = 6 * kPeriod;
  Options options = options_of("mda(f=1)", "sign_flip", 1);
  options.algorithm = GENERATE(Algorithm::kSharded, Algorithm::kSketched);
  const Whole right = aggregate_whole(options, DType::kFloat32, kColumns);
  const Whole mean = aggregate_whole(options_of("mean", "sign_flip", 1), DType::kFloat32, kColumns);
  const auto count = [&](const Report& report, const Vector& result) {
    return Expected(options, DType::kFloat32, kColumns, report).count_wrong(result, 0);
  };
  CHECK(count(right.report, right.result) == 0);
  CHECK(count(right.report, mean.result) > kColumns / 2);
  CHECK(count(mean.report, mean.result) > kColumns / 2);
  CHECK(count(right.report, Vector(right.result.size(), std::byte{0xff})) == kColumns);
}

}  // namespace
}  // namespace byzccl::bench::vectors_test
