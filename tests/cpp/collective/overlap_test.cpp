// SPDX-License-Identifier: MIT
// Tests that consecutive buckets overlap on the host, and that nothing else changes.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::overlap_test {
namespace {

using test::Bytes;
using test::expect;

constexpr int kRanks = 4;
constexpr int kBuckets = 3;
constexpr std::int64_t kColumns = 5000;
constexpr DType kFloat = DType::kFloat32;

CommunicatorOptions sketched(std::int64_t first_step = 0) {
  return {.algorithm = Algorithm::kSketched,
          .first_step = first_step,
          .chunk_bytes = 2000,
          .sketch_seed = 1};
}

std::vector<Bytes> buckets_of(int rank, DType dtype = kFloat) {
  std::vector<Bytes> buckets;
  buckets.reserve(kBuckets);
  for (int i = 0; i < kBuckets; ++i)
    buckets.push_back(test::random_vector(rank, kColumns, dtype, i));
  if (rank == 1) buckets[1] = test::constant_vector(1000, kColumns, dtype);
  return buckets;
}

/// In a Simulation all buckets are submitted before the first one begins.
Report reduce(Communicator& communicator, std::vector<Bytes>& buckets, const std::string& rule) {
  Exchange exchange = communicator.begin(Rule::parse(rule));
  for (Bytes& bucket : buckets) exchange.add(bucket.data(), kColumns, kFloat);
  return exchange.finish().report();
}

/// Makes a first call, from which the ranks learn each other's nonces.
void introduce(Communicator& communicator) {
  float x = 1;
  communicator.all_reduce(&x, 1, kFloat, Rule()).wait();
  expect(x == 1, "the mean of ones");
}

}  // namespace

TEST_CASE("overlap: a header and its summary are sent before the sum of the bucket before ends") {
  const test::Simulation simulation(1);
  std::string sent;  // Repetitions of a letter are left out.
  const auto record = [&](test::Message& m) {
    if (m.from != 0 || m.size() == 0) return;
    const char letter = m.channel == Channel::kHeaders    ? 'H'
                        : m.channel == Channel::kDigests  ? 'S'
                        : m.holds(Content::kOwn)          ? 's'
                        : m.holds(Content::kCombined)     ? 'g'
                        : m.channel == Channel::kAccounts ? 'R'
                                                          : '?';
    if (!sent.ends_with(letter)) sent += letter;
  };
  const auto script = [&](int) { return test::Script{record}; };
  test::run(test::scripted_group(kRanks, script), sketched(), [&](Communicator& communicator) {
    introduce(communicator);
    if (communicator.rank() == 0) sent.clear();
    std::vector<Bytes> buckets = buckets_of(communicator.rank());
    reduce(communicator, buckets, "clipped_mean(f=1)");
  });
  // H is a header, S a summary, s the reduce-scatter, g the all-gather and R the result's test.
  CHECK(sent ==
        "HS"
        "sHSsg"
        "sHSsg"
        "sHsgR");
}

TEST_CASE("overlap: checked sketched verifies a sum during the next, and compares nothing later") {
  const test::Simulation simulation(1);
  std::string sent;
  const auto record = [&](test::Message& m) {
    if (m.from != 0 || m.size() == 0 || m.channel == Channel::kEchoes) return;
    const char letter = m.channel == Channel::kHeaders    ? 'H'
                        : m.channel == Channel::kAccounts ? 'R'
                        : m.channel == Channel::kDigests  ? (m.size() > 100 ? 'S' : 'f')
                        : m.holds(Content::kOwn)          ? 's'
                        : m.holds(Content::kCombined)     ? 'g'
                                                          : '?';
    if (!sent.ends_with(letter)) sent += letter;
  };
  CommunicatorOptions options = sketched();
  options.integrity = Integrity::kChecked;
  const auto script = [&](int) { return test::Script{record}; };
  test::run(test::scripted_group(kRanks, script), options, [&](Communicator& communicator) {
    introduce(communicator);
    if (communicator.rank() == 0) sent.clear();
    std::vector<Bytes> buckets = buckets_of(communicator.rank());
    reduce(communicator, buckets, "clipped_mean(f=1)");
  });
  // R is the row that verifies a sum, and f a finding about the summaries or about all sums.
  CHECK(sent ==
        "HS"
        "fsHSsg"
        "fsHSRsg"
        "fsHRsg"
        "Rf");
}

TEST_CASE("overlap: a voter sends the next header before it checks the slices of a bucket") {
  const test::Simulation simulation(1);
  std::string sent;
  const auto record = [&](test::Message& m) {
    const char letter = m.channel == Channel::kHeaders   ? 'H'
                        : m.channel == Channel::kDigests ? 'd'
                                                         : 'c';
    const bool counts = letter != 'c' || m.holds(Content::kOwn);
    if (m.from == 6 && m.peer == 4 && counts && !sent.ends_with(letter)) sent += letter;
  };
  test::run(test::scripted_group(2 * kRanks, [&](int) { return test::Script{record}; }),
            {.integrity = Integrity::kChecked, .chunk_bytes = 2000, .ranks_per_voter = 2},
            [&](Communicator& communicator) {
              std::vector<Bytes> buckets = buckets_of(communicator.rank());
              reduce(communicator, buckets, "mda(f=1)");
            });
  CHECK(sent == "HcdHdcdHdcdHd");
}

TEST_CASE("overlap: sharded sends the next header before it checks the columns of a bucket") {
  const test::Simulation simulation(1);
  std::string sent;
  const auto record = [&](test::Message& m) {
    const char letter = m.channel == Channel::kHeaders   ? 'H'
                        : m.channel == Channel::kDigests ? 'd'
                                                         : 'c';
    const bool counts = letter != 'c' || m.holds(Content::kOwn);
    if (m.from == 0 && counts && !sent.ends_with(letter)) sent += letter;
  };
  test::run(test::scripted_group(kRanks, [&](int) { return test::Script{record}; }),
            {.integrity = Integrity::kChecked}, [&](Communicator& communicator) {
              std::vector<Bytes> buckets = buckets_of(communicator.rank());
              reduce(communicator, buckets, "mda(f=1)");
            });
  // The columns c and their digests d precede the header H, and their receipts d follow it.
  CHECK(sent == "HcdHdcdHdcdHd");
}

TEST_CASE("overlap: results and reports are those of buckets that run one by one") {
  const std::string rule = GENERATE("mean", "clipped_mean(f=1)", "krum(f=1)");
  const char* const ranks_per_node = GENERATE("1", "3");
  CAPTURE(rule, ranks_per_node);
  constexpr int kTwoNodes = 6;
  setenv("LOCAL_WORLD_SIZE", ranks_per_node, 1);
  const test::Simulation simulation(2);
  std::vector<std::vector<Bytes>> expected(kTwoNodes);
  std::vector<Report> reports(kTwoNodes);
  test::run(kTwoNodes, sketched(1), [&](Communicator& communicator) {
    const int rank = communicator.rank();
    expected[rank] = buckets_of(rank);
    Exchange exchange = communicator.begin(Rule::parse(rule));
    for (Bytes& bucket : expected[rank]) {
      exchange.add(bucket.data(), kColumns, kFloat);
      pause_for(std::chrono::seconds(1));
    }
    reports[rank] = exchange.finish().report();
  });
  // Only some of the ranks submit their next bucket early.
  test::run(kTwoNodes, sketched(), [&](Communicator& communicator) {
    const int rank = communicator.rank();
    introduce(communicator);
    std::vector<Bytes> buckets = buckets_of(rank);
    Exchange exchange = communicator.begin(Rule::parse(rule));
    for (Bytes& bucket : buckets) {
      exchange.add(bucket.data(), kColumns, kFloat);
      if (rank % 3 == 1) pause_for(std::chrono::seconds(1));
    }
    test::expect_same_report(exchange.finish().report(), reports[rank], rule);
    expect(buckets == expected[0], "the result");
  });
  unsetenv("LOCAL_WORLD_SIZE");
}

TEST_CASE("overlap: a callback gets the final result of a bucket that has its own decision") {
  const std::string rule = GENERATE("clipped_mean(f=1)", "mda(f=1)");
  CommunicatorOptions options = sketched();
  options.integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  options.tests_results = false;  // That test could still reject an early result.
  CAPTURE(rule, to_text(options.integrity));
  const test::Simulation simulation(5);
  test::run(kRanks, options, [&](Communicator& communicator) {
    std::vector<Bytes> buckets = buckets_of(communicator.rank());
    buckets.insert(buckets.begin() + 1, Bytes());  // It must end the sum before it, too.
    std::vector<Bytes> results;
    std::vector<std::vector<int>> flagged;
    Exchange exchange = communicator.begin(Rule::parse(rule));
    for (Bytes& x : buckets) {
      const auto keep = [&](const Report& report) {
        results.push_back(x);
        flagged.push_back(report.flagged);
      };
      exchange.add_with_callback(x.data(), x.empty() ? 0 : kColumns, kFloat, nullptr, keep);
    }
    exchange.finish().wait();
    if (rule.starts_with("mda")) return expect(results.empty(), "no call");
    buckets.pop_back();
    expect(results == buckets, "the results");
    expect(flagged == std::vector<std::vector<int>>{{}, {}, {1}}, "the reports");
  });
}

TEST_CASE("overlap: a mismatch in any bucket raises on all ranks, and the next call works") {
  using Deviation = std::function<void(Exchange&, Bytes&)>;
  const std::vector<std::pair<std::string, Deviation>> deviations{
      {"count", [](Exchange& e, Bytes& x) { e.add(x.data(), kColumns - 1, kFloat); }},
      {"dtype", [](Exchange& e, Bytes& x) { e.add(x.data(), kColumns / 2, DType::kFloat64); }},
      {"call", [](Exchange&, Bytes&) {}}};
  const int at = GENERATE(0, 1, 2);
  CommunicatorOptions options = sketched();
  options.algorithm = GENERATE(Algorithm::kSketched, Algorithm::kSharded);
  options.integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  options.ranks_per_voter = GENERATE(1, 2);
  const int ranks = kRanks * options.ranks_per_voter;
  for (const auto& [field, deviation] : deviations) {
    CAPTURE(field, at, to_text(options.algorithm), to_text(options.integrity), ranks);
    const test::Simulation simulation(static_cast<std::uint64_t>(at));
    std::vector<std::string> errors(kRanks);
    const Deviation& deviate = deviation;
    test::run(ranks, options, [&](Communicator& communicator) {
      const int voter = communicator.rank() / options.ranks_per_voter;
      introduce(communicator);
      std::vector<Bytes> buckets = buckets_of(voter);
      Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"));
      for (int i = 0; i < (voter == 2 ? at : kBuckets); ++i) {
        exchange.add(buckets[i].data(), kColumns, kFloat);
      }
      if (voter == 2) deviate(exchange, buckets[at]);
      const std::string error = test::message_of<MismatchError>([&] { exchange.finish().wait(); });
      if (communicator.rank() % options.ranks_per_voter == 0) errors[voter] = error;
      buckets = buckets_of(voter);  // A sanitizer notices if a message still uses the old ones.
      expect(reduce(communicator, buckets, "clipped_mean(f=1)").flagged == std::vector{1},
             "the next call");
    });
    CHECK(errors[0].starts_with("ranks disagree on " + field));
    CHECK(std::ranges::count(errors, errors[0]) == kRanks);
  }
}

TEST_CASE("overlap: a rank with a new communicator gathers summaries with ranks that send early") {
  const test::Simulation simulation(3);
  const test::Transports ends = local_transports(kRanks);
  test::run(kRanks, [&](int rank) {
    std::optional<Communicator> communicator(std::in_place, ends[rank], sketched());
    introduce(*communicator);
    if (rank == 3) communicator.emplace(ends[rank], sketched(1));
    std::vector<Bytes> buckets = buckets_of(rank);
    expect(reduce(*communicator, buckets, "clipped_mean(f=1)").flagged == std::vector{1},
           "flagged");
  });
}

TEST_CASE("overlap: an abort between two buckets ends the messages of the first") {
  const test::Simulation simulation(4);
  test::run(kRanks, sketched(), [&](Communicator& communicator) {
    introduce(communicator);
    std::vector<Bytes> buckets = buckets_of(communicator.rank());
    Exchange exchange = communicator.begin(Rule::parse("clipped_mean(f=1)"));
    exchange.add(buckets[0].data(), kColumns, kFloat);
    pause_for(std::chrono::seconds(1));
    if (communicator.rank() == 2) communicator.abort("the loss is NaN");
    exchange.add(buckets[1].data(), kColumns, kFloat);
    Pending pending = exchange.finish();
    const std::string error = test::message_of<TransportError>([&] { pending.wait(); });
    expect(error.find("gave up: the loss is NaN") != std::string::npos, error);
    expect(!pending.in_use(), "the buckets are released");
  });
}

}  // namespace byzccl::overlap_test
