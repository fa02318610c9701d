// SPDX-License-Identifier: MIT
// Checks that integrity checks do not change any result. Other tests cover what they detect.

#include <cstddef>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/every_rule.hpp"
#include "support/ranks.hpp"

namespace byzccl::checked_test {
namespace {

using test::Bytes;
using test::expect;

constexpr DType kF32 = DType::kFloat32;

}  // namespace

TEST_CASE("ranks that check each other get the same bits") {
  const int n = GENERATE(1, 2, 3, 5);
  const Integrity integrity = GENERATE(Integrity::kChecked, Integrity::kAudited);
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  CAPTURE(n, to_text(algorithm), to_text(integrity));
  struct Case {
    Rule rule;
    std::int64_t d;
    test::Expected expected;
  };
  std::vector<Case> cases;
  const std::int64_t lengths[] = {0, 7 * n, 3000 * n};
  for (const Rule& rule : test::every_rule(n)) {
    if (rule.before.bucketing) continue;  // the calls below are several steps
    const std::int64_t d = lengths[cases.size() % 3];
    std::vector<Bytes> x;
    for (int rank = 0; rank < n; ++rank) x.push_back(test::random_vector(rank, d, kF32));
    cases.push_back({rule, d, test::expected_of(x, d, kF32, rule)});
  }
  const CommunicatorOptions options{
      .algorithm = algorithm, .integrity = integrity, .audit_rate = 1, .chunk_bytes = 4096};
  test::run(n, options, [&](Communicator& communicator) {
    const int rank = communicator.rank();
    for (const Case& c : cases) {
      const std::string name = concat(to_text(c.rule), " d = ", c.d);
      const Bytes before = test::random_vector(rank, c.d, kF32);
      Bytes x = before;
      Pending pending = communicator.all_reduce(x.data(), c.d, kF32, c.rule);
      pending.wait();
      expect(x == c.expected.out, name);
      test::expect_same_report(pending.report(), c.expected.report, name);
      x = before;
      communicator.reduce(x.data(), c.d, kF32, c.rule, n - 1).wait();
      expect(x == (rank == n - 1 ? c.expected.out : before), name + " reduce");
      const std::ptrdiff_t part = c.d / n * 4;
      const auto first = c.expected.out.begin() + part * rank;
      Bytes out(static_cast<std::size_t>(part));
      communicator.reduce_scatter(before.data(), out.data(), c.d, kF32, c.rule).wait();
      expect(out == Bytes(first, first + part), name + " reduce_scatter");
      Bytes second = before;
      x = before;
      Exchange exchange = communicator.begin(c.rule);
      exchange.add(x.data(), c.d, kF32);
      exchange.add(second.data(), c.d, kF32);
      exchange.finish().wait();
      expect(x == second, name + " adds");
    }
  });
}

TEST_CASE("ranks that differ in integrity get an error before any payload") {
  auto ends = local_transports(2);
  std::vector<std::string> messages(2);
  test::run(2, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(ends[index],
                              {.integrity = rank == 0 ? Integrity::kNone : Integrity::kChecked});
    Bytes x = test::random_vector(rank, 9, kF32);
    messages[index] = test::message_of<MismatchError>(
        [&] { communicator.all_reduce(x.data(), 9, kF32, Rule::parse("mean")).wait(); });
  });
  for (const std::string& message : messages) {
    CHECK(message == "ranks disagree on integrity: none from rank 0; checked from rank 1");
  }
}

TEST_CASE("the text of an integrity is read back") {
  for (const Integrity integrity : {Integrity::kNone, Integrity::kChecked, Integrity::kAudited}) {
    CHECK(parse_integrity(to_text(integrity)) == integrity);
  }
  CHECK_THROWS_AS(parse_integrity("verified"), InvalidArgument);
}

}  // namespace byzccl::checked_test
