// SPDX-License-Identifier: MIT
// The order test, on the reports of normal gradients in three buckets.

#include <byzccl/order_test.hpp>

#include <byzccl/byzccl.hpp>
#include <functional>
#include <optional>
#include <random>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::order_test_test {
namespace {

using Statistic = OrderTest::Statistic;
using Gradient = std::vector<float>;
/// Changes the gradient of a rank in a bucket.
using Change = std::function<void(int rank, int bucket, Gradient& gradient)>;

constexpr int kRanks = 8;
constexpr int kBuckets = 3;
constexpr int kWidth = 64;
constexpr int kFaulty = 5;

struct Run {
  explicit Run(unsigned seed) : random(seed) {}

  std::mt19937 random;
  OrderTest test{kRanks, 9};

  void step(const Change& change) {
    std::normal_distribution<float> normal(0.3F, 1);
    std::vector<Report> reports;
    for (int bucket = 0; bucket < kBuckets; ++bucket) {
      std::vector<Gradient> x(kRanks, Gradient(kWidth));
      std::vector<const void*> rows;
      for (int rank = 0; rank < kRanks; ++rank) {
        for (float& value : x[rank]) value = normal(random);
        change(rank, bucket, x[rank]);
        rows.push_back(x[rank].data());
      }
      reports.push_back(explain(rows, kWidth, DType::kFloat32, Rule::parse("clipped_mean(f=2)")));
    }
    test.observe(std::vector<const Report*>{reports.data(), &reports[1], &reports[2]});
  }

  std::optional<OrderTest::Finding> first_finding(int steps, const Change& change) {
    for (int i = 0; i < steps; ++i) {
      step(change);
      if (!test.findings().empty()) return test.findings().front();
    }
    return std::nullopt;
  }
};

/// Multiplies the faulty rank's gradient, in one bucket or in all.
Change times(float factor, int only = -1) {
  return [=](int rank, int bucket, Gradient& gradient) {
    if (rank != kFaulty || (only >= 0 && bucket != only)) return;
    for (float& value : gradient) value *= factor;
  };
}

}  // namespace

TEST_CASE("Known outliers do not make the other ranks' gradients look small") {
  constexpr int kOutliers = 3;
  Run run(1);
  for (int step = 0; step < 300; ++step) {
    run.step([](int rank, int /*bucket*/, Gradient& gradient) {
      for (float& value : gradient) value *= rank < kOutliers ? 100.0F : 1.0F;
    });
    for (int rank = 0; rank < kOutliers; ++rank) run.test.forget(rank);
    REQUIRE(run.test.findings().empty());
  }
}

TEST_CASE("The order test finds a small persistent fault, and forgets it once it has ended") {
  struct Case {
    Change change;
    Statistic statistic;
    int bucket;
  };
  const std::vector<Case> cases{{times(0.7F), Statistic::kSmallNorm, -1},
                                {times(-1), Statistic::kDirection, -1},
                                {times(0.6F, 1), Statistic::kSmallShare, 1},
                                {times(10, 2), Statistic::kOutlier, 2}};
  for (const Case& each : cases) {
    Run run(1);
    const OrderTest::Finding found =
        run.first_finding(40, each.change).value_or(OrderTest::Finding{});
    CHECK(found.rank == kFaulty);
    CHECK(found.statistic == each.statistic);
    CHECK(found.bucket == each.bucket);
    for (int step = 0; step < 250; ++step) run.step(times(1));
    CHECK(run.test.findings().empty());
  }
}

TEST_CASE("The order test does not find healthy ranks because faulty ones hold the other end") {
  Run run(4);
  for (int step = 0; step < 600; ++step) {
    run.step([](int rank, int /*bucket*/, Gradient& gradient) {
      for (float& value : gradient) value *= rank >= kFaulty ? 0.6F : 1;
    });
    for (const OrderTest::Finding& found : run.test.findings()) REQUIRE(found.rank >= kFaulty);
  }
  CHECK(run.test.findings().size() == kRanks - kFaulty);
}

TEST_CASE("The order test finds no healthy rank, also with ties and a bucket that one rank uses") {
  CHECK_FALSE(Run(2).first_finding(2000, times(1)));
  CHECK_FALSE(Run(3).first_finding(200, [](int rank, int bucket, Gradient& gradient) {
    if (bucket == 0 && rank != kFaulty) gradient.assign(kWidth, 0);
    if (bucket == 1) gradient.assign(kWidth, 1);
  }));
}

}  // namespace byzccl::order_test_test
