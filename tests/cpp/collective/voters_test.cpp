// SPDX-License-Identifier: MIT
// Tests CommunicatorOptions::ranks_per_voter with threads as ranks: the rule over the voters'
// means, the reports, the rejected options, and the peers that a rank communicates with.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <cmath>
#include <cstring>
#include <set>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/reduced.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "support/stack.hpp"

namespace byzccl::voters_test {
namespace {

using test::Bytes;
using test::expect;
using test::Expected;
using test::largest_difference;
using test::reduce_together;

constexpr DType kFloat = DType::kFloat32;
constexpr Algorithm kAlgorithms[] = {Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched};

std::vector<Bytes> means_of(const std::vector<Bytes>& x, std::ptrdiff_t size, DType dtype) {
  std::vector<Bytes> means;
  const auto d = static_cast<std::int64_t>(x[0].size() / size_of(dtype));
  for (auto first = x.begin(); first != x.end(); first += size) {
    means.push_back(test::expected_of({first, first + size}, d, dtype, Rule()).out);
  }
  return means;
}

/// Runs one median among `voters` voters of `size` ranks. Each rank must send only to the ranks of
/// its voter and to its counterparts in the other voters.
void check_peers(int voters, int size) {
  const int ranks = voters * size;
  std::vector<std::set<int>> peers(ranks);
  std::vector<int> messages(ranks);
  const auto count = [&](test::Message& m) {
    peers[m.from].insert(m.peer);
    messages[m.from] += m.size() > 0 ? 1 : 0;
  };
  const auto reduce = [&](Communicator& communicator) {
    const int rank = communicator.rank();
    const int voter = rank / size;
    std::vector<float> x(64, rank == 3 ? 1e9F : static_cast<float>(voter));
    const Report report =
        communicator.all_reduce(x.data(), 64, kFloat, Rule::parse("median")).report();
    expect(x == std::vector(64, static_cast<float>(voters + 1) / 2), "the median");
    expect(report.n == voters && std::abs(report.norms[3] / 8e9 - 1) < 1e-6, "the report");
    expect(std::ssize(peers[rank]) == voters + size - 2, "the peers");
  };
  // The records of the test of the result would take 25 MB for each of 2,048 threads.
  test::run(test::scripted_group(ranks, [&](int) { return test::Script{count}; }),
            {.ranks_per_voter = size, .tests_results = ranks < 1024}, reduce,
            std::chrono::seconds(900));
  CHECK(std::ranges::max(messages) <= 6 * (voters + size));
}

}  // namespace

TEST_CASE("a fault in one part costs the voter its whole vote, and the norms name the rank") {
  for (const Algorithm algorithm : kAlgorithms) {
    for (const DType dtype : test::kEveryDType) {
      CAPTURE(to_text(algorithm), to_text(dtype));
      std::vector<Bytes> x = test::random_vectors(9, 9001, dtype);
      std::memcpy(x[5].data(), test::encode({30'000}, dtype).data(), size_of(dtype));
      x[6] = test::constant_vector(0, 9001, dtype);
      const Rule rule = Rule::parse("guarded_mean(f=1)");
      const Expected got =
          reduce_together(x, dtype, rule, {.algorithm = algorithm, .ranks_per_voter = 3});
      const Expected exact = test::expected_of(means_of(x, 3, dtype), 9001, dtype, rule);
      CHECK(largest_difference(got.out, exact.out, dtype) <= 8 * test::rounding_of(dtype));
      CHECK(got.report.weights == std::vector{0.5, 0.0, 0.5});
      CHECK(got.report.ranks_per_voter == 3);
      REQUIRE(got.report.norms.size() == 9);
      CHECK(std::abs(got.report.norms[5] / 30'000 - 1) < 0.01);
      CHECK(got.report.norms[4] < 120);
      CHECK(got.report.zeros == std::vector{2});
    }
  }
}

TEST_CASE("a shard is sent while the voter averages the next, and the bits stay as they are") {
  constexpr int kSize = 3;
  constexpr int kRanks = 3 * kSize;
  const Integrity integrity = GENERATE(Integrity::kNone, Integrity::kAudited);
  const std::int64_t d = GENERATE(1000, 30'001);  // With the first, some shards are empty.
  CAPTURE(to_text(integrity), d);
  const auto reduce = [&](std::size_t chunk_bytes, const std::string& order) {
    std::string
        sent;  // i is a message inside the voter, and a one across; repetitions are left out.
    const auto record = [&](test::Message& m) {
      const char letter = m.peer < kSize ? 'i' : 'a';
      if (m.from == 0 && m.holds(Content::kOwn) && !sent.ends_with(letter)) sent += letter;
    };
    std::vector<Bytes> x = test::random_vectors(kRanks, d, kFloat);
    test::run(test::scripted_group(kRanks, [&](int) { return test::Script{record}; }),
              {.integrity = integrity, .chunk_bytes = chunk_bytes, .ranks_per_voter = kSize},
              [&](Communicator& communicator) {
                communicator
                    .all_reduce(x[communicator.rank()].data(), d, kFloat, Rule::parse("mda(f=1)"))
                    .wait();
              });
    if (d > 1000) CHECK(sent == order);
    return x;
  };
  const std::vector<Bytes> whole = reduce(0, "ia");
  CHECK(reduce(400, "iaiai") == whole);
}

TEST_CASE("NaN columns are counted over all parts") {
  std::vector<Bytes> x = test::random_vectors(6, 5000, kFloat);
  for (const int rank : {0, 3}) {
    for (const std::size_t column : {0, 1, 4999}) {
      std::memcpy(x[rank].data() + 4 * column, test::encode({std::nan("")}, kFloat).data(), 4);
    }
  }
  for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kRing}) {
    CHECK(reduce_together(x, kFloat, Rule::parse("median"),
                          {.algorithm = algorithm, .ranks_per_voter = 2})
              .report.nan_columns == 3);
  }
}

TEST_CASE("a voter has the weight of its ranks that participate") {
  std::vector<Bytes> x;
  for (const double value : {1.0, 5.0, std::nan(""), 7.0, std::nan(""), std::nan(""), 2.0, 2.0}) {
    x.push_back(test::constant_vector(value, 100, kFloat));
  }
  const std::vector<double> weights{3, 1, 0, 4, 9, 0, 4, 4};
  for (const Algorithm algorithm : kAlgorithms) {
    const Expected got = reduce_together(
        x, kFloat, Rule(), {.algorithm = algorithm, .ranks_per_voter = 2}, 1, [&](int rank) {
          return Ballot{.vote = {.participates = rank != 4, .weight = weights[rank]}};
        });
    CHECK(got.out == test::constant_vector((3 + 5 + 28 + 16) / 16.0, 100, kFloat));
    CHECK(got.report.participating == std::vector{0, 1, 3});
    CHECK(std::isnan(got.report.norms[2]));
    CHECK(got.report.norms[3] == 70);
  }
}

TEST_CASE("without weights all ranks that participate count alike, whatever their voter") {
  std::vector<Bytes> x(8, test::constant_vector(std::nan(""), 10, kFloat));
  const std::vector<double> values{6, 1, 1, 1, 1};
  for (std::size_t i = 0; i < values.size(); ++i)
    x[3 + i] = test::constant_vector(values[i], 10, kFloat);
  const Bytes mean = test::constant_vector(2, 10, kFloat);
  for (const char* text : {"mean", "guarded_mean(f=0)", "median"}) {
    const Rule rule = Rule::parse(text);
    const Expected got = reduce_together(x, kFloat, rule, {.ranks_per_voter = 4}, 1, [&](int rank) {
      return Ballot{.vote = {.participates = rank >= 3}, .enforce = to_text(rule) != "median"};
    });
    CHECK(largest_difference(got.out, mean, kFloat) < 1e-6);
  }
}

TEST_CASE("one warning says that too few voters leave a rule without protection") {
  const std::vector<Bytes> x = test::random_vectors(6, 10, kFloat);
  std::vector<std::string> warnings;
  const auto warn = [&](const std::string& text) { warnings.push_back(text); };
  reduce_together(x, kFloat, Rule::parse("median"), {.warn = warn, .ranks_per_voter = 2});
  reduce_together(x, kFloat, Rule::parse("mean"), {.warn = warn, .ranks_per_voter = 3});
  reduce_together(x, kFloat, Rule::parse("median"), {.warn = warn, .ranks_per_voter = 3});
  CHECK(warnings == std::vector<std::string>{"[no-tolerance] median tolerates no bad rank here: "
                                             "with ranks_per_voter = 3 it has only 2 voters"});
}

TEST_CASE("ignored ranks are voters, and the previous output is cut into parts") {
  const std::vector<Bytes> x = test::random_vectors(8, 500, kFloat);
  const Report report =
      reduce_together(x, kFloat, Rule::parse("guarded_mean(f=1)"), {.ranks_per_voter = 2}, 1,
                      [](int) { return Ballot{.ignored = {3}}; })
          .report;
  CHECK(report.participating == std::vector{0, 1, 2});
  const Rule rule = Rule::parse("centered_clipping(tau=1)");
  const Bytes previous = test::random_vector(9, 500, kFloat);
  const Expected exact =
      test::expected_of(means_of(x, 2, kFloat), 500, kFloat, rule, {.previous = previous.data()});
  test::run(8, {.ranks_per_voter = 2}, [&](Communicator& communicator) {
    Bytes own = x[communicator.rank()];
    communicator.all_reduce(own.data(), 500, kFloat, rule, previous.data()).wait();
    expect(largest_difference(own, exact.out, kFloat) < 1e-5, "the result");
  });
}

TEST_CASE("every rank hears of one that calls differently, and the next call works") {
  test::run(9, {.ranks_per_voter = 3}, [](Communicator& communicator) {
    const int rank = communicator.rank();
    std::vector<float> x(20, 1);
    const auto error_of = [&](std::int64_t d, const Ballot& ballot) {
      return test::message_of<Error>(
          [&] { communicator.all_reduce(x.data(), d, kFloat, Rule(), nullptr, ballot).wait(); });
    };
    const auto says = [](const std::string& error, const char* words) {
      expect(error.find(words) != std::string::npos, error);
    };
    says(error_of(rank == 4 ? 20 : 10, {}), "count: 10 from ranks 3, 5; 20 from rank 4");
    says(error_of(rank / 3 == 2 ? 20 : 10, {}), "ranks disagree on count");
    says(error_of(10, {.vote = {.weight = rank == 7 ? std::optional(2.0) : std::nullopt}}),
         "have a weight, or none");
    expect(error_of(20, {}).empty(), "the next call");
  });
}

TEST_CASE("what cannot go with ranks_per_voter is refused with the reason") {
  const auto error_of = [](const CommunicatorOptions& options) {
    return test::message_of<InvalidArgument>([&] {
      Communicator communicator(local_transports(4)[0], options);
      float x = 0;
      communicator.reduce(&x, 1, kFloat, Rule(), 0);
    });
  };
  const auto says = [](const std::string& error, const char* words) {
    return error.find(words) != std::string::npos;
  };
  CHECK(says(error_of({.ranks_per_voter = 3}), "divide the number of ranks, got 3 with 4 ranks"));
  CHECK(says(error_of({.ranks_per_voter = 0}), "between 1 and 256"));
  CHECK(says(error_of({.ranks_per_voter = kRanksOfNode}), "give ranks_per_voter as a number"));
  CHECK(says(error_of({.parts = 2, .ranks_per_voter = 2}), "cannot be combined with parts"));
  CHECK(says(error_of({.ranks_per_voter = 2}), "supports only all_reduce"));
  CHECK(says(test::message_of<InvalidArgument>([] { plan(Rule(), 264); }), "with ranks_per_voter"));
}

TEST_CASE("more than 256 ranks reduce, and each talks only to its voter and its counterparts") {
  check_peers(test::kInstrumented ? 4 : 34, 8);
}

TEST_CASE("2,048 ranks reduce as 256 voters", "[.2048]") { check_peers(256, 8); }

}  // namespace byzccl::voters_test
