// SPDX-License-Identifier: MIT
// Tests weights and participation in collectives, where each rank knows only its own vote. The
// result must be bitwise identical to aggregate() on all ranks.

#include <byzccl/byzccl.hpp>
#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/reduced.hpp"

namespace byzccl::ballot_test {
namespace {

using test::Bytes;
using test::expect;
using test::message_of;

constexpr DType kF32 = DType::kFloat32;
constexpr double kNan = std::numeric_limits<double>::quiet_NaN();

struct Case {
  const char* rule;
  std::vector<Vote> votes;
};

TEST_CASE("all_reduce with votes has the bits of aggregate on every rank") {
  const Vote absent{.participates = false};
  const std::vector<Case> cases{
      {"mean", {{}, {}, absent, {}, {}, {}}},
      {"median", {{}, absent, {}, {}, absent, {}}},
      {"krum(f=1)", {absent, {}, {}, {}, {}, {}}},
      {"arc+guarded_mean(f=1)",
       {{.weight = 3}, {.weight = 1}, absent, {.weight = 2}, {.weight = 9}, {.weight = 2}}},
      {"clip(tau=9)+nnm+centered_clipping(tau=5)", {{}, {}, {}, {}, absent, {}}},
      {"bucketing(s=2)+trimmed_mean(f=0)", {{}, {}, absent, {}, {}, {}}},
      {"mean",
       {{.weight = 3}, {.weight = 5}, {.weight = 4}, {.weight = 9}, {.weight = 4}, {.weight = 1}}},
      {"multi_krum(f=1)",
       {{.weight = 3}, {.weight = 5}, {.weight = 0}, {.weight = 9}, {.weight = 4}, {.weight = 1}}},
      {"geometric_median",
       {{.weight = 3}, absent, {.weight = 2}, {.weight = 9}, {.weight = 4}, {.weight = 1}}}};
  for (const std::int64_t d : {0, 7, 70'001}) {
    std::vector<Bytes> x = test::random_vectors(6, d, kF32);
    for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
      std::vector<test::Expected> expected;
      for (const Case& c : cases) {
        const Caller caller{.step = std::ssize(expected), .votes = c.votes};
        expected.push_back(test::expected_of(x, d, kF32, Rule::parse(c.rule), caller));
      }
      test::run(6, {.algorithm = algorithm, .chunk_bytes = 4096}, [&](Communicator& communicator) {
        for (std::size_t k = 0; k < cases.size(); ++k) {
          const std::string name = concat(cases[k].rule, " d = ", d, " ", to_text(algorithm));
          const Vote& vote = cases[k].votes[static_cast<std::size_t>(communicator.rank())];
          const bool counts = vote.participates && vote.weight != 0;
          Bytes mine = counts ? test::random_vector(communicator.rank(), d, kF32)
                              : test::constant_vector(kNan, d, kF32);
          Pending pending = communicator.all_reduce(
              mine.data(), d, kF32, Rule::parse(cases[k].rule), nullptr, {.vote = vote});
          pending.wait();
          expect(mine == expected[k].out, name);
          const Report report = pending.report();
          test::expect_same_report(report, expected[k].report, name);
          expect(report.participating == expected[k].report.participating, name);
        }
      });
    }
  }
}

TEST_CASE("a ballot holds for all adds of an exchange") {
  const std::int64_t d = 5000;
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    test::run(5, {.algorithm = algorithm}, [&](Communicator& communicator) {
      const Ballot ballot{.vote = {.participates = communicator.rank() != 3}};
      Bytes mine = test::constant_vector(ballot.vote.participates ? 1 : kNan, 2 * d, kF32);
      Exchange exchange = communicator.begin(Rule::parse("multi_krum(f=0)"), ballot);
      exchange.add(mine.data(), d, kF32);
      exchange.add(mine.data() + 4 * d, d, kF32);
      exchange.finish().wait();
      expect(mine == test::constant_vector(1, 2 * d, kF32), "the result");
    });
  }
}

TEST_CASE("ignored ranks leave, each with one of the f") {
  const std::int64_t d = 100;
  const std::vector<Bytes> x = test::random_vectors(7, d, kF32);
  std::vector<Vote> votes(7);
  votes[2].participates = votes[5].participates = false;
  const Bytes want =
      test::expected_of(x, d, kF32, Rule::parse("nnm(f=0)+krum(f=0)"), {.votes = votes}).out;
  test::run(7, {}, [&](Communicator& communicator) {
    const Ballot ballot{.ignored = {5, 2}};
    const auto reduce = [&](const char* rule) {
      Bytes mine = test::random_vector(communicator.rank(), d, kF32);
      communicator.all_reduce(mine.data(), d, kF32, Rule::parse(rule), nullptr, ballot).wait();
      return mine;
    };
    expect(reduce("nnm(f=2)+krum(f=2)") == want, "the result");
    const std::string message = message_of<InvalidArgument>([&] { reduce("krum(f=1)"); });
    expect(message == "krum(f=1) tolerates f = 1, but 2 ranks are ignored; not participating: 2, 5",
           message);
  });
}

/// Returns the error message of each of three ranks, and checks that their next call works.
template <class Kind>
std::vector<std::string> told(const char* rule, const std::function<Ballot(int rank)>& ballot_of) {
  return test::errors_of<Kind>(3, [&](Communicator& c, Bytes& x) {
    return c.all_reduce(x.data(), 100, kF32, Rule::parse(rule), nullptr, ballot_of(c.rank()));
  });
}

TEST_CASE("if too few participate, every rank gets an error, and the next call works") {
  for (const std::string& message : told<InvalidArgument>(
           "krum(f=0)", [](int rank) { return Ballot{.vote = {.participates = rank != 1}}; })) {
    CHECK(message == "krum needs n >= 2 f + 3, got n = 2, f = 0; not participating: 1");
  }
}

TEST_CASE("ranks that do not count alike all get an error") {
  for (const std::string& message : told<MismatchError>(
           "mean", [](int rank) { return Ballot{.weight_cap = rank == 1 ? 2.0000001 : 2.0}; })) {
    CHECK(message == "ranks disagree on weight_cap: 2 from ranks 0, 2; 2.0000001 from rank 1");
  }
  for (const std::string& message : told<MismatchError>(
           "mean", [](int rank) { return rank == 1 ? Ballot{.ignored = {0}} : Ballot(); })) {
    CHECK(message == "ranks disagree on ignored ranks: none from ranks 0, 2; rank 0 from rank 1");
  }
  for (const std::string& message : told<InvalidArgument>(
           "mean", [](int rank) { return rank == 1 ? Ballot{.vote = {.weight = 5}} : Ballot(); })) {
    CHECK(message.ends_with("or none; got 1 weights for 3 vectors"));
  }
}

TEST_CASE("a ballot that is none is refused, and the others hear of it") {
  const auto check = [](const char* rule, const Ballot& wrong, const std::string& said) {
    for (const std::string& message :
         told<MismatchError>(rule, [&](int rank) { return rank == 1 ? wrong : Ballot(); })) {
      CHECK(message == "rank 1 refused: " + said);
    }
  };
  check("mean", {.vote = {.weight = -1}}, "a weight must be finite and not negative, got -1");
  check("mean", {.weight_cap = 0}, "weight_cap must be finite and at least 1, got 0");
  check("mean", {.ignored = {3}}, "ignored ranks must be in [0, 3), got 3");
  for (const std::string& message :
       told<InvalidArgument>("median", [](int) { return Ballot{.vote = {.weight = 1}}; })) {
    CHECK(message.starts_with("median takes no weights: "));
  }
}

}  // namespace
}  // namespace byzccl::ballot_test
