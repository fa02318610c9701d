// SPDX-License-Identifier: MIT
// Tests weights and participation in aggregate() (docs/rules.md, section 6).

#include <byzccl/aggregate.hpp>
#include <byzccl/error.hpp>
#include <cmath>
#include <limits>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/ranks.hpp"
#include "support/vectors_run.hpp"

namespace byzccl::votes_test {
namespace {

using test::Matrix;
using test::message_of;
using test::Result;

constexpr double kNan = std::numeric_limits<double>::quiet_NaN();

/// The rules whose result is a weighted sum.
const char* const kWeighted[] = {"mean",
                                 "krum(f=1)",
                                 "multi_krum(f=1)",
                                 "mda(f=2)",
                                 "medoid",
                                 "cge(f=2)",
                                 "smea(f=2)",
                                 "caf(f=2)",
                                 "faba(f=2)",
                                 "monna(f=2)",
                                 "guarded_mean(f=2)",
                                 "clipped_mean(f=2)",
                                 "geometric_median",
                                 "nnm+multi_krum(f=1)"};

Matrix vectors(int n, int d = 40) {
  test::Random random(7);
  return test::draw(test::Family::kGaussian, n, 0, d, DType::kFloat32, random).x;
}

std::vector<Vote> weigh(const std::vector<double>& weights) {
  std::vector<Vote> votes;
  for (const double weight : weights) votes.push_back({.weight = weight});
  return votes;
}

Result run(const std::string& rule, const Matrix& x, const std::vector<Vote>& votes,
           double weight_cap = kWeightCap) {
  return test::run(Rule::parse(rule), x, DType::kFloat32,
                   {.own = 0, .votes = votes, .weight_cap = weight_cap});
}

/// The entries of the vectors that participate.
template <class T>
std::vector<T> picked(const std::vector<T>& all, const std::vector<int>& ranks) {
  std::vector<T> some;
  for (const int rank : ranks) some.push_back(all[static_cast<std::size_t>(rank)]);
  return some;
}

TEST_CASE("a rule is given the vectors that participate, and nothing of the others") {
  const std::vector<int> there{0, 2, 3, 6, 7};
  Matrix x = vectors(8);
  std::vector<Vote> votes(8, {.participates = false});
  for (const int rank : there) votes[static_cast<std::size_t>(rank)].participates = true;
  for (const Rule& rule : test::every_rule(5)) {
    CAPTURE(to_text(rule));
    const Result want = test::run(rule, picked(x, there), DType::kFloat32);
    for (const double absent : {0.0, 1e30, kNan}) {
      for (const std::size_t rank : {1, 4, 5}) x[rank].assign(x[rank].size(), absent);
      const Result got = test::run(rule, x, DType::kFloat32, {.own = 0, .votes = votes});
      CHECK(got.bytes == want.bytes);
      CHECK(got.report.n == 8);
      CHECK(got.report.participating == there);
      if (got.report.weights.empty()) {
        CHECK(want.report.weights.empty());
        continue;
      }
      CHECK(picked(got.report.weights, there) == want.report.weights);
      CHECK(got.report.weights[4] == 0);
    }
  }
}

TEST_CASE("a report has each number at its rank, and NaN for those that do not participate") {
  Matrix x = vectors(7, 3);
  x[5][1] = kNan;
  std::vector<Vote> votes(7);
  votes[2].participates = false;
  const Report report = run("krum(f=1)", x, votes).report;
  CHECK(report.broken == std::vector<int>{5});
  CHECK(report.flagged == std::vector<int>{5});
  REQUIRE(report.distances.size() == 49);
  const Report all = run("krum(f=1)", x, {}).report;
  for (std::size_t i = 0; i < 7; ++i) {
    CHECK(std::isnan(report.scores[i]) == (i == 2));
    CHECK(std::isnan(report.reach[i]) == (i == 2));
    for (std::size_t j = 0; j < 7; ++j) {
      const double distance = report.distances[7 * i + j];
      CHECK((i == 2 || j == 2 ? std::isnan(distance) : distance == all.distances[7 * i + j]));
    }
  }
  // After bucketing, scores belong to buckets, not to ranks.
  CHECK(run("bucketing(s=2)+cge(f=0)", x, votes).report.scores.size() == 3);
}

TEST_CASE("the result is the weighted mean of the vectors that the rule selects without weights") {
  const Matrix x = vectors(7);
  const std::vector<double> weights{512, 640, 300, 512, 700, 512, 610};
  for (const char* rule : kWeighted) {
    CAPTURE(rule);
    const std::vector<double> a = run(rule, x, {}).report.weights;
    const Result got = run(rule, x, weigh(weights));
    double sum = 0;
    for (std::size_t i = 0; i < 7; ++i) sum += a[i] * weights[i];
    for (std::size_t i = 0; i < 7; ++i) {
      CHECK(std::fabs(got.report.weights[i] - a[i] * weights[i] / sum) < 1e-12);
    }
    for (std::size_t column = 0; column < x[0].size(); ++column) {
      double want = 0;
      for (std::size_t i = 0; i < 7; ++i) want += a[i] * weights[i] / sum * x[i][column];
      CHECK(std::fabs(got.out[column] - want) < 1e-5);
    }
  }
}

TEST_CASE("weights do not undo the scaling of clipped_mean") {
  // The outlier is scaled from 128 to 2, and the last row is dropped together with its weight.
  const Matrix x{{1}, {2}, {3}, {4}, {128}, {kNan}};
  const Result got = run("clipped_mean(f=2)", x, weigh({1, 2, 2, 2, 100, 3}));
  const std::vector<double> want{1.0 / 11, 2.0 / 11, 2.0 / 11, 2.0 / 11, 4.0 / 11 / 64, 0};
  for (std::size_t i = 0; i < want.size(); ++i) {
    CHECK(std::fabs(got.report.weights[i] - want[i]) < 1e-12);
  }
  CHECK(std::fabs(got.out[0] - 27.0 / 11) < 1e-6);
  CHECK(run("clipped_mean(f=2)", x, weigh(std::vector<double>(6, 3.7))).bytes ==
        run("clipped_mean(f=2)", x, {}).bytes);
}

TEST_CASE("weights do not undo the scaling of clip and arc") {
  // Both scale 128 down to 4. The last row is absent, and so is its weight.
  const Matrix x{{1}, {2}, {4}, {4}, {128}, {kNan}};
  const std::vector<Vote> votes = weigh({1, 2, 2, 2, 100, 3});
  for (const char* rule : {"clip(tau=4)+mean", "arc(f=2)+mean"}) {
    CAPTURE(rule);
    const Result got = run(rule, x, votes);
    CHECK(std::fabs(got.out[0] - 37.0 / 11) < 1e-6);
    CHECK(std::fabs(got.report.weights[4] - 4.0 / 11 / 32) < 1e-12);
    CHECK(got.report.weights[5] == 0);
  }
  // Here arc scales the first two rows to zero, and the rule selects the first of them alone.
  CHECK(run("arc(f=2)+krum(f=1)", {{5}, {7}, {0}, {0}, {0}}, weigh({1, 2, 3, 4, 5})).out[0] == 0);
}

TEST_CASE("weights after clip are those of the rule over the clipped vectors") {
  const Matrix x{{1}, {2.25}, {2.75}, {-64}, {3.125}, {32}, {0.25}};
  const Matrix clipped{{1}, {2.25}, {2.75}, {-16}, {3.125}, {16}, {0.25}};
  const std::vector<Vote> votes = weigh({3, 5, 2, 4, 4, 7, 3});
  for (const std::string rule : kWeighted) {
    CAPTURE(rule);
    CHECK(std::fabs(run("clip(tau=16)+" + rule, x, votes).out[0] -
                    run(rule, clipped, votes).out[0]) < 1e-5);
  }
}

TEST_CASE("equal weights are none, and only ratios count") {
  const Matrix x = vectors(7);
  for (const char* rule : kWeighted) {
    CAPTURE(rule);
    const Result plain = run(rule, x, {});
    CHECK(run(rule, x, weigh(std::vector<double>(7, 3.7))).bytes == plain.bytes);
    const Result once = run(rule, x, weigh({3, 5, 2, 4, 4, 7, 3}));
    CHECK(run(rule, x, weigh({21, 35, 14, 28, 28, 49, 21})).bytes == once.bytes);
  }
  // A single selected vector is copied, whatever its weight.
  CHECK(run("krum(f=1)", x, weigh({1e-308, 5, 1e308, 4, 4, 7, 3})).bytes ==
        run("krum(f=1)", x, {}).bytes);
}

TEST_CASE("a weight counts at most weight_cap times the lower median") {
  const Matrix x = vectors(6);
  const auto with = [&](const std::vector<double>& weights, double cap) {
    return run("mean", x, weigh(weights), cap).bytes;
  };
  CHECK(with({1, 1, 1, 2, 2, 1e300}, 4) == with({1, 1, 1, 2, 2, 4}, 4));
  CHECK(with({1, 1, 1, 2, 2, 1e300}, 2) == with({1, 1, 1, 2, 2, 2}, 2));
  CHECK(with({3, 3, 3, 5, 6, 9}, 1) == run("mean", x, {}).bytes);
  // f malicious ranks among n >= 2f+1 cannot move the median beyond the honest weights.
  CHECK(with({1e9, 1e9, 5, 5, 5, 5}, 2) == with({10, 10, 5, 5, 5, 5}, 2));
}

TEST_CASE("a vector of weight 0 does not participate") {
  Matrix x = vectors(6);
  x[3].assign(x[3].size(), kNan);
  std::vector<Vote> votes = weigh({4, 4, 5, 0, 6, 4});
  const Result got = run("guarded_mean(f=1)", x, votes);
  votes[3] = {.participates = false};
  CHECK(run("guarded_mean(f=1)", x, votes).bytes == got.bytes);
  CHECK(got.report.participating == std::vector<int>{0, 1, 2, 4, 5});
}

TEST_CASE("votes that cannot be counted are refused") {
  const Matrix x = vectors(5, 2);
  const auto refusal = [&](const char* rule, const std::vector<Vote>& votes, double cap = 2) {
    return message_of<InvalidArgument>([&] { run(rule, x, votes, cap); });
  };
  std::vector<Vote> four(5);
  four[1].participates = false;
  CHECK(refusal("krum(f=1)", four) ==
        "krum needs n >= 2 f + 3, got n = 4, f = 1; not participating: 1");
  CHECK(refusal("mean", std::vector<Vote>(5, {.participates = false})) ==
        "mean needs 1 <= n <= 4096, got n = 0; not participating: 0, 1, 2, 3, 4");
  CHECK(refusal("mean", std::vector<Vote>(4)) ==
        "there must be a vote for each vector, got 4 for n = 5");
  for (const double weight : {-1.0, kNan, test::kInfinity}) {
    CHECK(refusal("mean", weigh({1, 1, weight, 1, 1})).starts_with("a weight must be finite"));
  }
  for (const double cap : {0.5, kNan, test::kInfinity}) {
    CHECK(refusal("mean", weigh({1, 1, 1, 1, 1}), cap).starts_with("weight_cap must be finite"));
  }
  std::vector<Vote> some = weigh({1, 2, 3, 4, 5});
  some[2].weight.reset();
  CHECK(refusal("mean", some).ends_with("or none; got 4 weights for 5 vectors"));
  for (const char* rule : {"median", "trimmed_mean(f=1)", "bulyan(f=0)", "multi_bulyan(f=0)",
                           "centered_clipping(tau=1)", "bucketing(s=2)+mean", "arc+median",
                           "nnm+median", "nnm+clipped_mean(f=1)"}) {
    CHECK(refusal(rule, weigh({1, 1, 1, 1, 1})).find(" takes no weights: ") != std::string::npos);
  }
  CHECK(message_of<InvalidArgument>([&] {
          test::run(Rule::parse("monna(f=1)"), x, DType::kFloat32, {.own = 1, .votes = four});
        }).find("which participates, got own = 1") != std::string::npos);
}

}  // namespace
}  // namespace byzccl::votes_test
