// SPDX-License-Identifier: MIT
// Compares every rule, after every combination of pre-aggregations, with the reference, which
// applies them to the data. The test uses float64 so that D after nnm, which is derived from D, is
// accurate enough.

#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <cmath>
#include <iostream>
#include <set>

#include "support/catch.hpp"
#include "support/sanitizers.hpp"
#include "support/vectors_run.hpp"

namespace pre_aggregations_test {
namespace {

using byzccl::DType;
using byzccl::kind_of;
using byzccl::PreAggregation;
using byzccl::PreAggregationKind;
using byzccl::Rule;
using byzccl::RuleKind;
using byzccl::test::Family;
using byzccl::test::Matrix;
using byzccl::test::Random;

namespace rules = byzccl::rules;

constexpr DType kDouble = DType::kFloat64;

// Outputs that differ by more than this, relative to the largest value, come from different
// decisions.
constexpr double kTolerance = 1e-7;

// The number of random cases for each rule and combination.
const int kRounds = byzccl::test::kSampled ? 20 : 60;

// Adds combination `k` of 0 .. 11: with or without bucketing; no scaling, clip or arc; with or
// without nnm.
void add_pre_aggregations(Rule& rule, int k, Random& random) {
  if (k % 2 == 1) {
    rule.before.bucketing = PreAggregation{.kind = PreAggregationKind::kBucketing,
                                           .s = 1 + static_cast<int>(random() % 3)};
    if (random() % 2 == 0) rule.before.bucketing->seed = static_cast<std::int64_t>(random() >> 1);
  }
  if (k / 2 % 3 == 1)
    rule.before.scaling = PreAggregation{.kind = PreAggregationKind::kClip, .tau = 0.5};
  if (k / 2 % 3 == 2) rule.before.scaling = PreAggregation{.kind = PreAggregationKind::kArc};
  if (k / 6 == 1) rule.before.nnm = PreAggregation{.kind = PreAggregationKind::kNnm};
  const std::int64_t f = static_cast<std::int64_t>(random() % 3);
  if (rule.before.scaling && rule.before.scaling->kind == PreAggregationKind::kArc &&
      random() % 2 == 0) {
    rule.before.scaling->f = f;
  }
  if (rule.before.nnm && random() % 2 == 0) rule.before.nnm->f = f;
}

bool is_legal(const Rule& rule, int n) {
  if (rule.before.bucketing && rule.kind == kind_of<rules::Monna>) return false;
  try {
    byzccl::plan(rule, n);
  } catch (const byzccl::InvalidArgument&) {
    return false;
  }
  return true;
}

double largest_of(const Matrix& x) {
  double size = 0;
  for (const auto& row : x) {
    for (const double value : row) {
      if (std::fabs(value) < 1e6) size = std::max(size, std::fabs(value));
    }
  }
  return size;
}

// The number of columns that differ from the reference. The tolerance includes the rounding error
// of huge selected rows, but a wrong weight of such a row is still detected. A huge row that has
// weight (f = 0) also hides small distances to a mix; `slack` says how far the output may then
// move.
int wrong_columns(const byzccl::test::Result& result, const byzccl::test::Answer& want,
                  const Matrix& x) {
  const std::vector<double>& got = result.out;
  const double largest = largest_of(x);
  int wrong = 0;
  for (std::size_t c = 0; c < got.size(); ++c) {
    if (!want.column_margin.empty() && want.column_margin[c] < 1e-9) continue;
    double rounding = 0;
    for (const int i : result.selected()) rounding = std::max(rounding, 1e-13 * std::fabs(x[i][c]));
    const double tolerance =
        kTolerance * std::max(want.magnitude[c], largest) + want.slack + rounding;
    const bool same =
        std::isnan(want.out[c]) ? std::isnan(got[c]) : std::fabs(got[c] - want.out[c]) <= tolerance;
    wrong += got[c] != want.out[c] && !same;
  }
  return wrong;
}

// Whether relative noise of 1e-12 changes the reference's own answer. Ties after pre-aggregations
// hold only up to rounding, and the margin does not detect them.
bool is_fragile(const Rule& rule, const Matrix& x, const byzccl::Caller& caller,
                const byzccl::test::Answer& want, Random& random) {
  std::uniform_real_distribution<double> noise(-1e-12, 1e-12);
  const double largest = largest_of(x);
  for (int trial = 0; trial < 8; ++trial) {
    Matrix near = x;
    for (auto& row : near) {
      for (double& value : row) value *= 1 + noise(random);
    }
    const double* const v = static_cast<const double*>(caller.previous);
    const auto other =
        byzccl::test::reference(rule, near, kDouble, caller.own, caller.step, {v, v + x[0].size()});
    if (other.broken != want.broken) return true;
    for (std::size_t c = 0; c < want.out.size(); ++c) {
      const double tolerance = kTolerance * std::max(want.magnitude[c], largest);
      if (std::fabs(other.out[c] - want.out[c]) > tolerance) return true;
    }
  }
  return false;
}

}  // namespace

TEST_CASE("every rule behind every combination of pre-aggregations agrees with the reference") {
  Random random(4);
  int cases = 0;
  int close = 0;
  int fragile = 0;
  for (const byzccl::RuleInfo& info : byzccl::rule_table()) {
    std::set<int> met;
    for (int k = 0; k < 12; ++k) {
      for (int round = 0; round < kRounds; ++round) {
        const int n = 2 + static_cast<int>(random() % 15);
        Rule rule{.kind = info.kind};
        if (info.kind != kind_of<rules::Mean>) rule.f = static_cast<std::int64_t>(random() % 3);
        if (info.kind == kind_of<rules::CenteredClipping>) {
          rule.tau = 0.25 * static_cast<double>(1 + random() % 16);
          rule.iterations = 1 + static_cast<std::int64_t>(random() % 3);
        }
        add_pre_aggregations(rule, k, random);
        if (!is_legal(rule, n)) continue;
        const auto family = static_cast<Family>(round % byzccl::test::kFamilies);
        const int d = round % 3 == 0 ? 1030 : 5;
        const Matrix x =
            byzccl::test::draw(family, n, static_cast<int>(rule.f.value_or(1)), d, kDouble, random)
                .x;
        const std::vector<double> previous(static_cast<std::size_t>(d), 0.125 * (round % 4));
        const byzccl::Caller caller{.own = static_cast<int>(random() % static_cast<unsigned>(n)),
                                    .step = static_cast<std::int64_t>(random() % 3),
                                    .previous = previous.data()};
        const auto want =
            byzccl::test::reference(rule, x, kDouble, caller.own, caller.step, previous);
        if (want.margin < 1e-6) {
          ++close;
          continue;
        }
        ++cases;
        met.insert(k);
        const auto got = byzccl::test::run(rule, x, kDouble, caller);
        CAPTURE(to_text(rule), n, d, name(family), want.margin);
        const int wrong = wrong_columns(got, want, x);
        const bool same =
            got.report.failed == want.failed && wrong == 0 && got.report.broken == want.broken;
        if (!same && is_fragile(rule, x, caller, want, random)) {
          ++fragile;
          continue;
        }
        CHECK(got.report.failed == want.failed);
        CHECK(got.report.broken == want.broken);
        CHECK(wrong == 0);
      }
    }
    CAPTURE(info.name);
    CHECK(met.size() >= (info.kind == kind_of<rules::Monna> ? 6u : 12u));
  }
  std::cout << "pre-aggregations: " << cases << " cases, " << close << " too close to call, "
            << fragile << " answers that noise changes\n";
  CHECK(cases > 100 * kRounds);
  CHECK(100 * fragile <= cases);
}

TEST_CASE("a scaled row's norm is tau by definition") {
  const Matrix x{{3, 4}, {6, 8}, {0.25, 0}, {0.1, 0.7}, {5, 5}};
  const auto got = byzccl::test::run(Rule::parse("clip(tau=2)+cge(f=1)"), x, DType::kFloat32);
  CHECK(got.report.scores[0] == 4);
  CHECK(got.report.scores[1] == 4);
  CHECK(got.report.scores[4] == 4);
  CHECK(got.selected() == std::vector<int>{0, 1, 2, 3});
  CHECK(got.report.weights[1] == 0.05);
}

}  // namespace pre_aggregations_test
