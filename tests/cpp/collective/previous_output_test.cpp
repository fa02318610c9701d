// SPDX-License-Identifier: MIT
// Tests the previous output in collectives. The result must be bitwise identical to aggregate() on
// all ranks.

#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "csrc/collective/agreement/differences.hpp"
#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/reduced.hpp"

namespace byzccl::previous_output_test {
namespace {

using test::Bytes;
using test::expect;
using test::message_of;

constexpr DType kF32 = DType::kFloat32;
constexpr double kNan = std::numeric_limits<double>::quiet_NaN();

Bytes aggregate_of(const std::vector<Bytes>& x, const std::string& rule, const Bytes* previous) {
  const std::int64_t d = static_cast<std::int64_t>(x[0].size() / 4);
  const Caller caller{.previous = previous == nullptr ? nullptr : previous->data()};
  return test::expected_of(x, d, kF32, Rule::parse(rule), caller).out;
}

const char* const kRules[] = {"centered_clipping(tau=5)", "centered_clipping(tau=8,iterations=3)",
                              "clip(tau=30)+centered_clipping(tau=5)",
                              "arc+nnm+centered_clipping(tau=5)"};

TEST_CASE("all_reduce with a previous output has the bits of aggregate, step after step") {
  const int n = GENERATE(1, 3, 5, 8);
  for (const std::int64_t d : {0, 7, 20'001}) {
    const std::vector<Bytes> x = test::random_vectors(n, d, kF32);
    for (const char* text : kRules) {
      for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
        CAPTURE(n, d, text, to_text(algorithm));
        const Bytes first = aggregate_of(x, text, nullptr);
        const Bytes second = aggregate_of(x, text, &first);
        test::run(n, {.algorithm = algorithm}, [&](Communicator& communicator) {
          Bytes previous;
          for (const Bytes* want : {&first, &second}) {
            Bytes mine = test::random_vector(communicator.rank(), d, kF32);
            communicator
                .all_reduce(mine.data(), d, kF32, Rule::parse(text),
                            previous.empty() ? nullptr : previous.data())
                .wait();
            expect(mine == *want, text);
            previous = mine;
          }
        });
      }
    }
  }
}

/// The result of an exchange of two buckets of 5000 columns, with the previous outputs a and b.
Bytes in_two_adds(Algorithm algorithm, const char* rule, const Bytes* a, const Bytes* b) {
  const std::int64_t d = 5000;
  Bytes result;
  test::run(4, {.algorithm = algorithm}, [&](Communicator& communicator) {
    Bytes mine = test::random_vector(communicator.rank(), 2 * d, kF32);
    Exchange exchange = communicator.begin(Rule::parse(rule));
    exchange.add(mine.data(), d, kF32, a == nullptr ? nullptr : a->data());
    exchange.add(mine.data() + 4 * d, d, kF32, b == nullptr ? nullptr : b->data());
    exchange.finish().wait();
    if (communicator.rank() == 0) result = mine;
  });
  return result;
}

TEST_CASE("over several adds the previous output is one vector: a NaN in one zeroes all of it") {
  const Bytes good = test::constant_vector(0.5, 5000, kF32);
  const Bytes bad = test::constant_vector(kNan, 5000, kF32);
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    for (const char* rule : kRules) {
      CAPTURE(rule, to_text(algorithm));
      const Bytes without = in_two_adds(algorithm, rule, nullptr, nullptr);
      CHECK(in_two_adds(algorithm, rule, &good, &bad) == without);
      CHECK(in_two_adds(algorithm, rule, &bad, &good) == without);
      CHECK(in_two_adds(algorithm, rule, &good, &good) != without);
    }
  }
}

/// Returns each rank's error message when it passes previous_of(rank) as the previous output.
std::vector<std::string> told(const char* rule,
                              const std::function<const Bytes*(int rank)>& previous_of) {
  return test::errors_of<MismatchError>(3, [&](Communicator& c, Bytes& x) {
    const Bytes* const previous = previous_of(c.rank());
    return c.all_reduce(x.data(), 100, kF32, Rule::parse(rule),
                        previous == nullptr ? nullptr : previous->data());
  });
}

TEST_CASE("ranks that do not have the same previous output all get an error") {
  const Bytes ones = test::constant_vector(1, 100, kF32);
  Bytes others = ones;
  others[399] = std::byte{0};
  const char* const rule = "centered_clipping(tau=1)";
  for (const std::string& message :
       told(rule, [&](int rank) { return rank == 1 ? nullptr : &ones; })) {
    CHECK(message.starts_with("ranks disagree on previous output: one with digest "));
    CHECK(message.ends_with(" from ranks 0, 2; none from rank 1"));
  }
  for (const std::string& message :
       told(rule, [&](int rank) { return rank == 2 ? &others : &ones; })) {
    CHECK(message.find(" from ranks 0, 1; one with digest ") != std::string::npos);
    CHECK(message.ends_with(" from rank 2"));
  }
  for (const std::string& message :
       told("krum(f=0)", [&](int rank) { return rank == 2 ? &others : &ones; })) {
    CHECK(message.empty());
  }
}

TEST_CASE("a digest is printed in full") {
  std::vector<collective::Header> headers(2);
  headers[0].previous = 0x0123456789abcdefu;
  headers[1].previous = 0x0123456789abcdeeu;
  CHECK(collective::find_differences(headers) ==
        "ranks disagree on previous output: one with digest 0123456789abcdef from rank 0; one with "
        "digest 0123456789abcdee from rank 1\n");
}

TEST_CASE("a previous output that the result would be written over is refused") {
  test::run(1, {}, [&](Communicator& communicator) {
    Bytes x = test::random_vector(0, 100, kF32);
    const Rule rule = Rule::parse("centered_clipping(tau=1)");
    const std::string message = message_of<InvalidArgument>(
        [&] { communicator.all_reduce(x.data(), 99, kF32, rule, x.data() + 4).wait(); });
    expect(message == "the previous output overlaps x, which is written over", message);
  });
}

}  // namespace
}  // namespace byzccl::previous_output_test
