// SPDX-License-Identifier: MIT
// Tests vectors that are split into parts on several ranks. The rule measures the whole vectors and
// decides once.

#include <cstddef>
#include <functional>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/reduced.hpp"

namespace byzccl::parts_test {
namespace {

using test::Bytes;
using test::expect;

constexpr int kVectors = 5;
constexpr int kParts = 2;
constexpr int kRanks = kVectors * kParts;
constexpr std::int64_t kPart = 50;  // columns
constexpr DType kF32 = DType::kFloat32;

/// Returns small integers, so that sums of squares are exact in any order.
Bytes vector(int i) {
  std::vector<double> values;
  for (int column = 0; column < kPart * kParts; ++column) {
    values.push_back((i + 1) * (column + 3) * 7919 % 17 - 8);
  }
  return test::encode(values, kF32);
}

Bytes part_of(const Bytes& whole, int part) {
  const auto bytes = static_cast<std::ptrdiff_t>(kPart * size_of(kF32));
  return {whole.begin() + part * bytes, whole.begin() + (part + 1) * bytes};
}

bool near(const Bytes& a, const Bytes& b) { return test::largest_difference(a, b, kF32) < 1e-4; }

TEST_CASE("An ignored vector is left out with all its parts") {
  constexpr int kIgnored = 1;
  std::vector<Bytes> others;
  for (int i = 0; i < kVectors; ++i) {
    if (i != kIgnored) others.push_back(vector(i));
  }
  const Bytes mean = test::expected_of(others, kPart * kParts, kF32, Rule::parse("mean")).out;
  const auto options = GENERATE(
      CommunicatorOptions{.parts = kParts},
      CommunicatorOptions{.algorithm = Algorithm::kRing, .parts = kParts},
      CommunicatorOptions{.algorithm = Algorithm::kSketched, .parts = kParts},
      CommunicatorOptions{.integrity = Integrity::kAudited, .audit_rate = 1, .parts = kParts});
  test::run(kRanks, options, [&](Communicator& communicator) {
    const int part = communicator.rank() % kParts;
    Bytes own = part_of(vector(communicator.rank() / kParts), part);
    const auto reduce = [&](int ignored) {
      // The ignored vector uses up f = 1, so all other vectors count.
      const Rule rule = Rule::parse("guarded_mean(f=1)");
      return communicator.all_reduce(own.data(), kPart, kF32, rule, nullptr,
                                     {.ignored = {ignored}});
    };
    expect(reduce(kIgnored).report().participating == std::vector{0, 2, 3, 4}, "participating");
    expect(near(own, part_of(mean, part)), "the mean of the others");
    expect(test::message_of<InvalidArgument>([&] { reduce(kVectors).wait(); }) ==
               "ignored ranks must be in [0, 5), got 5",
           "it counts vectors");
  });
}

TEST_CASE("Vectors in parts have weights, on which their ranks must agree") {
  std::vector<Bytes> repeated;  // Vector i has the weight i.
  for (int i = 0; i < kVectors; ++i) {
    repeated.insert(repeated.end(), static_cast<std::size_t>(i), vector(i));
  }
  const Bytes mean = test::expected_of(repeated, kPart * kParts, kF32, Rule::parse("mean")).out;
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  const CommunicatorOptions options{.algorithm = algorithm, .parts = kParts};
  test::run(kRanks, options, [&](Communicator& communicator) {
    const int index = communicator.rank() / kParts;
    const int part = communicator.rank() % kParts;
    Bytes own = part_of(vector(index), part);
    const auto reduce = [&](double weight) {
      return communicator.all_reduce(own.data(), kPart, kF32, Rule::parse("guarded_mean(f=1)"),
                                     nullptr, {.vote = {.weight = weight}, .weight_cap = 4});
    };
    expect(test::message_of<InvalidArgument>([&] { reduce(communicator.rank() + 1).wait(); }) ==
               "the ranks that hold vector 0 must give the same weight and participation",
           "different votes");
    expect(reduce(index).report().participating == std::vector{1, 2, 3, 4}, "participating");
    expect(near(own, part_of(mean, part)), "the weighted mean");
  });
}

TEST_CASE("What vectors in parts cannot do is refused on every rank, and the rest goes on") {
  test::run(4, {.parts = 2}, [](Communicator& communicator) {
    Bytes x = test::constant_vector(communicator.rank(), 8, kF32);
    const auto refusal = [&](const std::function<Pending()>& call) {
      return test::message_of<InvalidArgument>([&] { call().wait(); });
    };
    const Rule mean = Rule::parse("mean");
    expect(refusal([&] { return communicator.reduce(x.data(), 8, kF32, mean, 0); }) ==
               "parts > 1 supports only all_reduce, got reduce(root=0)",
           "reduce");
    const Rule clipping = Rule::parse("centered_clipping(tau=1,f=0)");
    expect(refusal([&] { return communicator.all_reduce(x.data(), 8, kF32, clipping); }) ==
               "centered_clipping(tau=1,f=0) needs its previous output, which vectors in parts do "
               "not have",
           "previous output");
    const Rule krum = Rule::parse("krum(f=1)");
    expect(refusal([&] { return communicator.all_reduce(x.data(), 8, kF32, krum); }) ==
               "krum needs n >= 2 f + 3, got n = 2, f = 1",
           "n counts vectors");
    communicator.all_reduce(x.data(), 8, kF32, mean).wait();
    expect(x == test::constant_vector(communicator.rank() % 2 + 1, 8, kF32), "mean");
  });
}

}  // namespace
}  // namespace byzccl::parts_test
