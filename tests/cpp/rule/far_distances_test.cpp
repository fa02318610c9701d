// SPDX-License-Identifier: MIT
// Tests the largest distances that count as finite. Sums of up to 256 of them must stay finite, so
// that every selector decides as it does for small distances.

#include <algorithm>
#include <cfloat>
#include <cmath>
#include <cstddef>
#include <cstdio>
#include <limits>
#include <random>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/decided.hpp"
#include "support/sanitizers.hpp"
#include "support/selector_rules.hpp"

namespace byzccl::test::far_distances_test {
namespace {

struct Size {
  int n;
  int f;
};

/// Distances for three groups: the first two have f / 2 rows each, and the third has the rest. They
/// are about 1/2 within a group, 1 from the third group to the others, and 2.5 between the first
/// two. Row n holds the norms.
Distances three_groups(Size size) {
  constexpr int kDimensions = 40;
  std::mt19937_64 random(1);
  std::normal_distribution<double> normal(0, std::sqrt(0.25 / kDimensions));
  Points x(size.n, std::vector<double>(kDimensions + 1));
  for (int i = 0; i < size.n; ++i) {
    for (double& value : x[i]) value = normal(random);
    x[i].back() = i < size.f / 2 ? 0.7 : i < size.f / 2 * 2 ? -0.7 : 0;
  }
  return distances(x);
}

Distances times(Distances D, double factor) {
  for (double& distance : D) distance *= factor;
  return D;
}

std::vector<std::string> rules_of(Size size, const std::string& tau) {
  std::vector<std::string> rules = rules_at(size.n, size.f);
  for (std::string& rule : rules) {
    const std::size_t at = rule.find("tau=2");
    if (at != std::string::npos) rule.replace(at, 5, "tau=" + tau);
  }
  const std::vector<std::string> alone = rules;
  for (const std::string& rule : alone) {
    rules.push_back("nnm+" + rule);
  }
  return rules;
}

/// 2 sqrt(factor), as text that parses to the same number.
std::string tau_of(double factor) {
  char text[40];
  std::snprintf(text, sizeof text, "%.17g", 2 * std::sqrt(factor));
  return text;
}

TEST_CASE("the longest reach is an eighth of a float32's range, or a 2048th of a float64's") {
  CHECK(rules::longest_reach(DType::kFloat32) == static_cast<double>(FLT_MAX) / 8);
  CHECK(rules::longest_reach(DType::kBFloat16) == static_cast<double>(FLT_MAX) / 8);
  CHECK(rules::longest_reach(DType::kFloat64) == DBL_MAX / 2048);
}

TEST_CASE("every selector decides alike just under the largest finite distance") {
  for (const DType dtype : {DType::kFloat32, DType::kFloat64}) {
    for (const Size size : {Size{9, 1}, {24, 4}, {256, 31}}) {
      if (kSampled && size.n == 256) continue;
      const Distances D = three_groups(size);
      // A power of four that scales a reach of 1 to just below the largest that counts as finite.
      const double most = rules::longest_reach(dtype);
      const double factor = std::ldexp(1, std::ilogb(most) / 2 * 2);
      const std::vector<std::string> small = rules_of(size, "2");
      const std::vector<std::string> large = rules_of(size, tau_of(factor));
      for (std::size_t k = 0; k < small.size(); ++k) {
        CAPTURE(small[k], large[k], size.n, size.f, to_text(dtype));
        const Decided near(small[k], D, dtype);
        const Decided far(large[k], times(D, factor), dtype);
        REQUIRE(near.outcome().failure == rules::Failure::kNone);
        REQUIRE(near.broken().empty());
        CHECK(far.outcome().failure == rules::Failure::kNone);
        CHECK(far.broken().empty());
        const bool same_weights = far.weights() == near.weights();
        CHECK(same_weights);
        const std::vector<double> scores = far.scores();
        const double highest = *std::max_element(scores.begin(), scores.end());
        CHECK(highest < std::numeric_limits<double>::infinity());
        // The medoid adds distances that are not squared.
        const bool squared = small[k].find("medoid") == std::string::npos;
        const bool same_scores =
            scores == times(near.scores(), squared ? factor : std::sqrt(factor));
        CHECK(same_scores);
      }
    }
  }
}

}  // namespace
}  // namespace byzccl::test::far_distances_test
