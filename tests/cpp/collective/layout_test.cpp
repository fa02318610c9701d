// SPDX-License-Identifier: MIT
// Exchanges whose ranks agree on all buckets at once (Ballot::layout).

#include <array>
#include <byzccl/byzccl.hpp>
#include <functional>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::layout_test {
namespace {

using test::Bytes;
using test::expect;

constexpr std::int64_t kColumns = 8192;
constexpr int kSteps = 2;

struct Job {
  int ranks_per_voter = 1;
  int buckets = 4;
  int announcing = kMaxVectors;  ///< how many ranks give a layout
  std::function<void(test::Message&)> link = nullptr;
};

/// What rank 0 has got, and how many messages it has sent to another voter on each channel.
struct Seen {
  std::vector<Bytes> results;
  std::vector<double> history;
  Report report;
  std::array<int, kChannels> messages{};

  int per_step(Channel channel) const { return messages[static_cast<int>(channel)] / kSteps; }
};

/// Runs the recipe against attackers among four voters.
Seen train(const Job& job) {
  const test::Simulation simulation(1);
  const int n = 4 * job.ranks_per_voter;
  Setting setting =
      setting_against(Threat::kAttackers, {.ranks = n, .ranks_per_voter = job.ranks_per_voter});
  setting.options.audit_rate = 0;
  Seen seen;
  const auto send = [&](test::Message& m) {
    if (m.from == 0 && m.peer == job.ranks_per_voter) ++seen.messages[static_cast<int>(m.channel)];
    if (job.link) job.link(m);
  };
  const auto steps = [&](Communicator& communicator) {
    const int rank = communicator.rank();
    Ballot ballot{.history = std::make_shared<HistoryFilter>(7)};
    if (rank < job.announcing) ballot.layout.assign(job.buckets, {kColumns});
    for (int step = 0; step < kSteps; ++step) {
      std::vector<Bytes> x(job.buckets);
      Exchange exchange = communicator.begin(setting.rule, ballot);
      for (int i = 0; i < job.buckets; ++i) {
        x[i] = test::random_vector(rank, kColumns, DType::kFloat32, 100 * step + i);
        exchange.add(x[i].data(), kColumns, DType::kFloat32);
      }
      const Report report = exchange.finish().report();
      if (rank != 0) continue;
      seen.results.insert(seen.results.end(), x.begin(), x.end());
      seen.history = ballot.history->state();
      seen.report = report;
    }
  };
  test::run(test::scripted_group(n, [&](int) { return test::Script{send}; }), setting.options,
            steps);
  return seen;
}

void check_same(const Seen& a, const Seen& b) {
  CHECK((a.results == b.results));
  CHECK(a.history == b.history);
  test::expect_same_report(a.report, b.report, "rank 0");
}

}  // namespace

TEST_CASE("A layout changes no result, and makes the rounds independent of the buckets") {
  const int size = GENERATE(1, 2);
  const Seen together = train({size, 10});
  const Seen apart = train({size, 10, GENERATE(0, 3)});
  check_same(together, apart);
  CHECK(apart.per_step(Channel::kHeaders) == 11);
  CHECK(together.per_step(Channel::kHeaders) == size);  // Only voters have one to finish.
  CHECK(together.per_step(Channel::kEchoes) == size);
  CHECK(together.per_step(Channel::kDigests) == train({size, 2}).per_step(Channel::kDigests));
}

TEST_CASE("A corrupted message of a layout leaves no trace in the result or the history") {
  // Rank 2 is in another voter, and rank 1 is in that of rank 0.
  const int from = GENERATE(2, 1);
  const Content content = from == 2 ? Content::kOwn : Content::kCombined;
  const int corrupted = GENERATE(0, 3);
  int sent = 0;
  const auto flip = [&](test::Message& m) {
    if (m.from == from && m.peer == 0 && m.holds(content) && sent++ == corrupted) m.flip(3, 0x80);
  };
  check_same(train({.ranks_per_voter = 2, .link = flip}), train({.ranks_per_voter = 2}));
  CHECK(sent == 4 * (kSteps + 1));
}

TEST_CASE("Without voters, any corrupted payload leaves no trace either") {
  const Seen clean = train({});
  for (int corrupted = 0; corrupted < 10; ++corrupted) {  // 4 shards, sums, 4 results, the table
    CAPTURE(corrupted);
    int sent = 0;
    const auto flip = [&](test::Message& m) {
      if (m.from == 1 && m.peer == 0 && m.channel == Channel::kPayload && sent++ == corrupted)
        m.flip(3, 0x80);
    };
    check_same(train({.link = flip}), clean);
    CHECK(sent > 10 * kSteps);
  }
}

TEST_CASE("A rank that departs from its layout fails the exchange, but not the communicator") {
  using Sizes = std::vector<int>;
  const auto departure = GENERATE(table<Sizes, std::string>(
      {{Sizes{9, 8, 9}, "bucket 1 has 8 elements of float32, but the layout has 9 of float32"},
       {Sizes{9}, "the layout has 3 buckets, got 1"},
       {Sizes{9, 9, 9, 9}, "the layout has only 3 buckets"}}));
  const test::Simulation simulation(1);
  test::run(4, {.integrity = Integrity::kAudited}, [&](Communicator& communicator) {
    const auto own = static_cast<float>(1 + communicator.rank());
    std::vector x(4, std::vector(9, own));
    std::string said;
    try {
      Exchange exchange = communicator.begin(Rule::parse("mda(f=1)"), {.layout = {{9}, {9}, {9}}});
      auto next = x.begin();
      for (const int d : communicator.rank() == 1 ? std::get<0>(departure) : Sizes{9, 9, 9}) {
        exchange.add((next++)->data(), d);
      }
      exchange.finish().wait();
    } catch (const InvalidArgument& error) {
      said = concat("rank ", communicator.rank(), " refused: ", error.what());
    } catch (const MismatchError& error) {
      said = error.what();
    }
    expect(said.ends_with("rank 1 refused: " + std::get<1>(departure)), said);
    float value = x[0][0];  // The failed exchange must not have written it.
    communicator.all_reduce(&value, 1, Rule()).wait();
    expect(value == 2.5 && x[2][8] == own, "the next call is wrong");
  });
}

TEST_CASE("Under a layout, a vector is zero only if all of its buckets are") {
  const test::Simulation simulation(1);
  const Integrity integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  test::run(4, {.integrity = integrity}, [](Communicator& communicator) {
    std::array<float, 3> x{};
    if (communicator.rank() < 3) x[communicator.rank()] = 1;
    Exchange exchange = communicator.begin(Rule::parse("mda(f=1)"),
                                           {.finds_zeros = true, .layout = {{1}, {1}, {1}}});
    for (float& bucket : x) exchange.add(&bucket, 1);
    expect(exchange.finish().report().zeros == std::vector{3}, "the zeros are wrong");
  });
}

}  // namespace byzccl::layout_test
