// SPDX-License-Identifier: MIT
// A rule of register_rule() among ranks.

#include <algorithm>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <cmath>
#include <numeric>
#include <stdexcept>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"

namespace byzccl::registered_rule_test {
namespace {

constexpr int kRanks = 6;
constexpr std::int64_t kColumns = 3000;
constexpr DType kFloat = DType::kFloat32;

std::vector<double> krum(const DistanceMatrix& distances, int f) {
  std::vector<double> scores;
  for (int i = 0; i < distances.n; ++i) {
    std::vector<double> row(distances.row(i).begin(), distances.row(i).end());
    std::ranges::sort(row);
    scores.push_back(std::accumulate(row.begin(), row.end() - f - 1, 0.0));
  }
  std::vector<double> weights(distances.n);
  weights[std::ranges::min_element(scores) - scores.begin()] = 1;
  return weights;
}

test::Bytes reduced(Communicator& communicator, test::Bytes x, const char* rule) {
  communicator.all_reduce(x.data(), kColumns, kFloat, Rule::parse(rule)).wait();
  return x;
}

/// Returns the error of each rank, and checks that the communicator is still usable.
std::vector<std::string> errors_of(const CommunicatorOptions& options, const char* rule) {
  std::vector<std::string> errors(kRanks);
  test::run(kRanks, options, [&](Communicator& communicator) {
    const test::Bytes ones = test::constant_vector(1, kColumns, kFloat);
    try {
      reduced(communicator, ones, rule);
    } catch (const Error& error) {
      errors[communicator.rank()] = error.what();
    }
    test::expect(reduced(communicator, ones, "medoid") == ones, "the next call");
  });
  return errors;
}

}  // namespace

TEST_CASE("a registered Krum gives the bits of the library's") {
  register_rule("own_krum", krum);
  std::vector<test::Bytes> x = test::random_vectors(kRanks, kColumns, kFloat);
  x[0] = test::constant_vector(NAN, kColumns, kFloat);
  const test::Expected expected = test::expected_of(x, kColumns, kFloat, Rule::parse("krum(f=1)"));
  CHECK(test::expected_of(x, kColumns, kFloat, Rule::parse("own_krum(f=1)")).out == expected.out);
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    test::run(kRanks, {.algorithm = algorithm}, [&](Communicator& communicator) {
      test::expect(reduced(communicator, x[communicator.rank()], "own_krum(f=1)") == expected.out,
                   "the result");
    });
  }
}

TEST_CASE("all ranks get the same error if the function fails or differs on one") {
  CommunicatorOptions options;
  options.algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  options.integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  options.parts = GENERATE(1, 2);
  options.planned = options.integrity == Integrity::kNone;
  static std::atomic<int> calls;
  register_rule("own_throwing", [](const DistanceMatrix& distances, int /*f*/) {
    if (++calls == 3) throw std::runtime_error("no luck");
    return std::vector<double>(distances.n, 1);
  });
  register_rule("own_differing", [](const DistanceMatrix& distances, int /*f*/) {
    std::vector<double> weights(distances.n, 1);
    if (++calls == 3) weights[0] = 2;
    return weights;
  });
  for (const auto& [rule, text] : {std::pair("own_throwing(f=1)", "it raised no luck"),
                                   std::pair("own_differing(f=1)", "gave different weights")}) {
    calls = 0;
    const std::vector<std::string> errors = errors_of(options, rule);
    CHECK(errors.front().find(text) != std::string::npos);
    CHECK(std::ranges::count(errors, errors.front()) == kRanks);
  }
}

}  // namespace byzccl::registered_rule_test
