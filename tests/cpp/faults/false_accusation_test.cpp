// SPDX-License-Identifier: MIT
// Tests false accusations: the reports of f ranks do not get another rank blamed alone.

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <string>
#include <vector>

#include "csrc/faults/ranks.hpp"
#include "support/catch.hpp"
#include "support/judging.hpp"
#include "support/ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::collective::false_accusation_test {
namespace {

using std::chrono::milliseconds;
using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;
using test::judge_as;
using test::kJudgeTimeout;
using test::kVerdictKey;
using test::saw;

TEST_CASE("one rank alone cannot have an honest one named") {
  for (const std::string verdict : {"", "1 \nrank 1 is bad"}) {
    const test::Simulation simulation(1);
    const auto ends = local_transports(4);
    // Rank 3 accuses rank 1, and leaves.
    ends[3]->store().put("byzccl/fault_report/3", to_text(FaultReport{Kind::kLied, {1}, "noise"}));
    if (!verdict.empty()) ends[3]->store().put_first(kVerdictKey, verdict);
    test::run(3, [&](int rank) {
      const TransportError error =
          judge_as(*ends[static_cast<std::size_t>(rank)], saw({Kind::kGone, {3}}));
      const Ranks named = error.suspects();
      test::expect(named == (rank == 1 && !verdict.empty() ? Ranks{3} : Ranks{1, 3}), error.what());
      const std::string both =
          "rank 1 broke the protocol: noise; or rank 3, which alone says so, is wrong";
      test::expect(std::string(error.what()).find(both) != std::string::npos, error.what());
    });
  }
}

TEST_CASE("a rank that answers is named alone only if more than f others accuse it") {
  constexpr int kRanks = 9;
  constexpr int kAccused = 1;
  const Kind kind = GENERATE(Kind::kLied, Kind::kContradicted, Kind::kTimedOut, Kind::kGone);
  const bool plants_verdict = GENERATE(false, true);
  for (int f = 1; f <= 3; ++f) {
    for (int accusers = 1; accusers <= f + 1; ++accusers) {
      const test::Simulation simulation(1);
      const auto ends = local_transports(kRanks);
      const int first = kRanks - accusers;
      Store& store = ends[0]->store();
      for (int rank = first; rank < kRanks; ++rank) {
        const Ranks peers = kind == Kind::kContradicted ? Ranks{kAccused, rank} : Ranks{kAccused};
        store.put(concat("byzccl/fault_report/", rank), to_text(FaultReport{kind, peers, "noise"}));
      }
      if (plants_verdict) store.put_first(kVerdictKey, "1 \nrank 1 is bad");
      answer(*ends[kAccused], {Presence::kHere});
      const Ranks right = accusers > f          ? Ranks{kAccused}
                          : kind == Kind::kGone ? Ranks{}
                                                : Ranks{kAccused, first};
      CAPTURE(kind, plants_verdict, f, accusers);
      test::run(first, [&](int rank) {
        if (rank == kAccused) return;
        const TransportError error = judge_as(*ends[static_cast<std::size_t>(rank)],
                                              {.seen = {Kind::kGone, {first}}, .f = f});
        test::expect(error.suspects() == right, error.what());
        test::expect(error.contested() == (plants_verdict && accusers <= f), error.what());
      });
    }
  }
}

TEST_CASE("ranks that saw different violators accept one verdict if f allows for both") {
  const test::Simulation simulation(1);
  const auto ends = local_transports(5);
  test::run(3, [&](int rank) {
    const FaultReport seen{Kind::kLied, {rank == 2 ? 4 : 3}, "noise"};
    const TransportError error =
        judge_as(*ends[static_cast<std::size_t>(rank)], {.seen = seen, .f = 2});
    test::expect(error.suspects() == Ranks{0, 3} && !error.contested(), error.what());
  });
}

TEST_CASE("a rank that calls another late before anybody can have waited for it is named itself") {
  for (const bool after_a_call : {false, true}) {
    const test::Simulation simulation(1);
    const auto ends = local_transports(4);
    // Rank 3 accuses rank 1, and leaves.
    ends[3]->store().put("byzccl/fault_report/3", to_text(FaultReport{Kind::kTimedOut, {1}}));
    test::run(3, [&](int rank) {
      Witness witness = saw({Kind::kGone, {3}});
      if (after_a_call) witness.since = Clock::now() - kJudgeTimeout / 2;
      const TransportError error =
          judge(*ends[static_cast<std::size_t>(rank)], witness, kJudgeTimeout, "step 1");
      // Before the first call ends, no rank can know that the report is premature.
      test::expect(error.suspects() == (after_a_call ? Ranks{3} : Ranks{1, 3}), error.what());
      const std::string words =
          after_a_call ? "rank 3 gave up: it called others late before 300 ms had passed (step 1)"
                       : "rank 3 says that rank 1 did not answer within 300 ms; rank 1 says that "
                         "rank 3 closed the connection (step 1)";
      test::expect(error.what() == words, error.what());
    });
  }
}

TEST_CASE("nobody believes a false verdict, whatever reason stands beside it") {
  for (const Kind kind : {Kind::kTimedOut, Kind::kGone, Kind::kLied}) {
    for (std::uint64_t seed = 0; seed < 30; ++seed) {
      const test::Simulation simulation(seed);
      const auto ends = local_transports(5);
      ends[4]->store().put("byzccl/fault_report/4", to_text(FaultReport{kind, {1}, "noise"}));
      ends[4]->store().put_first(kVerdictKey, "1 \nrank 1 is bad");
      test::run(4, [&](int rank) {
        // Ranks 2 and 3 arrive later, and find the connections to ranks 0 and 1 closed too.
        const Ranks gone = rank < 2 ? Ranks{4} : Ranks{0, 1, 4};
        pause_for(rank < 2 ? milliseconds(0) : kJudgeTimeout / 2);
        const Ranks named =
            judge_as(*ends[static_cast<std::size_t>(rank)], saw({Kind::kGone, gone})).suspects();
        test::expect(named.empty() || contains(named, 4), concat("rank ", rank, " names another"));
      });
    }
  }
}

}  // namespace
}  // namespace byzccl::collective::false_accusation_test
