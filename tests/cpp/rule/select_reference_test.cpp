// SPDX-License-Identifier: MIT
// Compares selectors with a slow reference that follows the definitions, and tests them under
// permutations of the rows.

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/all.hpp>
#include <numeric>
#include <random>
#include <string>

#include "support/catch.hpp"
#include "support/decided.hpp"
#include "support/reference_geometry.hpp"
#include "support/selector_rules.hpp"

namespace byzccl::test::select_reference_test {
namespace {

using Indices = std::vector<int>;
constexpr double kNaN = std::numeric_limits<double>::quiet_NaN();

Indices all_rows(int n) {
  Indices rows(n);
  std::iota(rows.begin(), rows.end(), 0);
  return rows;
}

TEST_CASE("selectors agree with the reference, ties and broken rows included") {
  std::mt19937_64 random(1);
  for (int n : {3, 4, 5, 7, 8, 11, 12, 15, 16}) {
    for (int f = 0; 2 * f + 1 <= n; ++f) {
      for (int round = 0; round < 12; ++round) {
        Points x(n, std::vector<double>(2));
        const int values = round % 3 == 0 ? 4 : 1000;  // few values: many ties
        for (auto& row : x) {
          for (double& value : row) value = static_cast<double>(random() % values);
        }
        for (int bad = 0; bad < f && round % 2 == 0; ++bad) {
          x[random() % n][0] = bad % 2 == 0 ? 1e12 * (1 + bad) : kNaN;
        }
        const Distances D = distances(x);
        const Geometry g = geometry(x, f, DType::kFloat32);
        Indices broken = all_rows(n);
        for (const int i : g.unbroken()) std::erase(broken, i);
        for (const std::string& rule : rules_at(n, f)) {
          const Decided decided(rule, D);
          CAPTURE(rule, n, round);
          REQUIRE(decided.outcome().failure == rules::Failure::kNone);
          REQUIRE(decided.reach() == g.reach);
          REQUIRE(decided.outcome().typical_reach == g.typical_reach);
          REQUIRE(decided.broken() == broken);
          const Plan& plan = decided.plan();
          const auto wanted = [&] { return reference(Rule::parse(rule), x, DType::kFloat32); };
          if (plan.kind == kind_of<rules::Krum> || plan.kind == kind_of<rules::MultiKrum>) {
            REQUIRE(decided.selected() == wanted().selected.value());
            REQUIRE(decided.outcome().divisor == plan.m);
          } else if (plan.kind == kind_of<rules::Bulyan>) {
            REQUIRE(decided.selected() == wanted().winners);
            REQUIRE(decided.outcome().divisor == 0);
            REQUIRE(decided.outcome().rows == n - 2 * f);
          } else if (plan.kind == kind_of<rules::GuardedMean>) {
            const Indices kept = wanted().selected.value();
            REQUIRE(decided.selected() == kept);
            REQUIRE(static_cast<int>(kept.size()) >= n - f);
          } else if (plan.kind == kind_of<rules::ClippedMean>) {
            REQUIRE(decided.flagged() == Decided(concat("guarded_mean(f=", f, ")"), D).flagged());
          }
        }
      }
    }
  }
}

TEST_CASE("geometric_median follows the points themselves") {
  std::mt19937_64 random(2);
  std::normal_distribution<double> normal;
  for (int n : {3, 6, 9, 20}) {
    for (int iterations : {1, 2, 7, 32}) {
      Points x(n, std::vector<double>(5));
      for (auto& row : x) {
        for (double& value : row) value = normal(random);
      }
      const Distances D = distances(x);
      const int f = (n - 1) / 2;
      // Weiszfeld on coordinates, from the mean of the n - f rows of smallest reach.
      const std::vector<double> reach = geometry(x, f, DType::kFloat32).reach;
      Indices order = all_rows(n);
      std::stable_sort(order.begin(), order.end(),
                       [&](int a, int b) { return reach[a] < reach[b]; });
      std::vector<double> a(n, 0);
      for (int i = 0; i < n - f; ++i) a[order[i]] = 1.0 / (n - f);
      const auto distance = [&](int i) {
        double sum = 0;
        for (std::size_t c = 0; c < 5; ++c) {
          double mix = 0;
          for (int j = 0; j < n; ++j) mix += a[j] * x[j][c];
          sum += (x[i][c] - mix) * (x[i][c] - mix);
        }
        return sum;
      };
      for (int k = 0; k < iterations; ++k) {
        std::vector<double> r;
        for (int i = 0; i < n; ++i) r.push_back(std::sqrt(distance(i)));
        std::vector<double> ascending = r;
        std::sort(ascending.begin(), ascending.end());
        const double rho = ascending[(n - 1) / 2];
        for (int i = 0; i < n; ++i) a[i] = 1 / std::max(r[i], 1e-6 * rho);
        const double sum = std::accumulate(a.begin(), a.end(), 0.0);
        for (double& weight : a) weight /= sum;
      }
      const Decided decided("geometric_median(iterations=" + std::to_string(iterations) + ")", D);
      CAPTURE(n, iterations);
      for (int i = 0; i < n; ++i) {
        CHECK(std::abs(decided.weights()[i] - a[i]) < 1e-9);
        CHECK(std::abs(decided.scores()[i] - distance(i)) < 1e-8);
      }
      CHECK(decided.outcome().divisor == 0);
    }
  }
}

TEST_CASE("renaming the rows renames the decision, where there are no ties") {
  std::mt19937_64 random(3);
  std::normal_distribution<double> normal;
  for (int n : {7, 11, 15}) {
    Points x(n, std::vector<double>(6));
    for (auto& row : x) {
      for (double& value : row) value = normal(random);
    }
    Indices order = all_rows(n);
    std::shuffle(order.begin(), order.end(), random);
    Points renamed;
    for (int i : order) renamed.push_back(x[i]);
    const int f = (n - 3) / 4;
    for (const std::string& rule : rules_at(n, f)) {
      const Decided before(rule, distances(x));
      // If a score counts one neighbour, mutual nearest neighbours tie. krum(neighbors=1) and the
      // last rounds of bulyan therefore do depend on the order of the rows.
      if (before.plan().q == 1) continue;
      const bool bulyan = before.plan().kind == kind_of<rules::Bulyan>;
      const Decided after(rule, distances(renamed));
      CAPTURE(rule, n);
      for (int k = 0; k < before.plan().rows && !(bulyan && n - k - f - 2 < 2); ++k) {
        for (int i = 0; i < n; ++i) {
          CHECK(std::abs(after.weights()[k * n + i] - before.weights()[k * n + order[i]]) < 1e-12);
        }
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::test::select_reference_test
