// SPDX-License-Identifier: MIT
// Tests how ranks agree on a failure through the store: the first verdict stands for every rank
// that can accept it.

#include <chrono>
#include <optional>
#include <string>
#include <vector>

#include "csrc/faults/faults.hpp"
#include "csrc/faults/ranks.hpp"
#include "csrc/faults/verdict.hpp"
#include "support/catch.hpp"
#include "support/faulty_transport.hpp"
#include "support/judging.hpp"
#include "support/ranks.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::collective::judge_test {
namespace {

using std::chrono::milliseconds;
using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;
using test::judge_as;
using test::kJudgeTimeout;
using test::kVerdictKey;
using test::saw;

TEST_CASE(
    "a rank that has read the verdict keeps it if the store ends while it waits for reports") {
  const test::Simulation simulation(1);
  const auto ends = local_transports(3);
  const std::string first = judge_as(*ends[0], saw({Kind::kTimedOut, {2}})).what();
  const Deadline start = Clock::now();
  const auto reach = [&] {  // The store's host exits after 10 ms.
    if (Clock::now() >= start + milliseconds(10)) throw Error("the store is out of reach");
  };
  const auto get = [&](Store& store, const std::string& key) {
    reach();
    return store.get(key);
  };
  test::ScriptedTransport straggler(ends[1], {.before_store_write = reach, .store_get = get});
  CHECK(judge_as(straggler, saw({Kind::kTimedOut, {2}})).what() == first);
  CHECK(Clock::now() - start < 2 * poll_interval(test::kJudgeTimeout));
}

TEST_CASE("a rank throws the verdict that stands, not its own") {
  const auto ends = local_transports(3);
  const std::string first = judge_as(*ends[1], saw({Kind::kGone, {2}})).what();
  CHECK(first == "rank 2 closed the connection (the words of rank 1)");
  const TransportError second = judge_as(*ends[0], saw({Kind::kTimedOut, {2}}));
  CHECK(second.what() == first);
  CHECK(second.suspects() == Ranks{2});
}

TEST_CASE("a rank throws the verdict that came while it made its own") {
  const auto ends = local_transports(3);
  const std::string first = judge_as(*ends[1], saw({Kind::kGone, {2}})).what();
  const auto miss_verdict = [](Store& store, const std::string& key) {
    return key == kVerdictKey ? std::nullopt : store.get(key);
  };
  test::ScriptedTransport late(ends[0], {.store_get = miss_verdict});
  const TransportError second = judge_as(late, saw({Kind::kTimedOut, {2}}));
  CHECK(second.what() == first);
}

TEST_CASE("ranks that judge at once throw alike") {
  const auto ends = local_transports(6);
  std::vector<std::string> messages(4);
  test::run(4, [&](int rank) {
    messages[static_cast<std::size_t>(rank)] =
        judge_as(*ends[static_cast<std::size_t>(rank)], saw({Kind::kGone, {4}}, {5})).what();
  });
  for (const std::string& message : messages) {
    CHECK(message.starts_with(
        "rank 4 closed the connection; rank 5 closed the connection (the words of rank "));
    CHECK(message == messages[0]);
  }
}

TEST_CASE("who gave up is named at once, and not contested for a rank that has yet to speak") {
  const auto ends = local_transports(3);
  announce(*ends[1], "out of memory");
  const TransportError error = judge_as(*ends[0], saw({Kind::kTimedOut, {1, 2}}));
  CHECK(error.suspects() == Ranks{1});
  CHECK(std::string(error.what()) == "rank 1 gave up: out of memory (the words of rank 0)");
}

TEST_CASE("a verdict that no report supports is contested") {
  const auto ends = local_transports(4);
  ends[1]->store().put(kVerdictKey, "2 2 \nrank 2 is\x1b[1m bad\xff");
  const TransportError error = judge_as(*ends[0], saw({Kind::kGone, {3}}));
  CHECK(error.what() ==
        std::string("contested: the store says rank 2; this rank saw: rank 3 closed the connection "
                    "(the words of rank 0); in the words of the store: rank 2 is?[1m bad?"));
  CHECK(error.suspects() == Ranks{3});
}

TEST_CASE("a rank that is framed does not name itself") {
  const auto ends = local_transports(3);
  ends[2]->store().put("byzccl/fault_report/2", to_text(FaultReport{Kind::kGone, {0}}));
  ends[2]->store().put(kVerdictKey, "0 \nrank 0 broke the protocol: noise");
  const TransportError error = judge_as(*ends[0], saw({Kind::kGone, {2}}));
  CHECK(std::string(error.what()).starts_with("contested: the store says rank 0; this rank saw: "));
  CHECK(error.suspects().empty());
}

TEST_CASE("a verdict that cannot be read is contested") {
  const auto ends = local_transports(3);
  ends[2]->store().put(kVerdictKey, "noise");
  const TransportError error = judge_as(*ends[0], saw({Kind::kGone, {2}}));
  CHECK(error.contested());
  CHECK(error.suspects() == Ranks{2});
}

TEST_CASE("a rank that says it waits is not named with the one that is silent") {
  const auto ends = local_transports(4);
  answer(*ends[1], {Presence::kWaits});
  answer(*ends[3], {Presence::kHere});
  const TransportError error = judge_as(*ends[0], saw({Kind::kGone, {2}, "", true}));
  CHECK(error.suspects() == Ranks{2});
}

TEST_CASE(
    "a rank that lives but has not called is not named beside one that is gone; a silent one is") {
  const auto ends = local_transports(5);
  answer(*ends[1], {Presence::kHere});
  Witness witness = saw({Kind::kGone, {2}});
  witness.missing = [] { return Ranks{1, 2, 3}; };  // rank 4 has sent all its messages
  CHECK(judge_as(*ends[0], witness).suspects() == Ranks{2, 3});
}

TEST_CASE("ranks that time out together blame none of them for writing last") {
  const FaultReport nobody_came{
      .kind = Kind::kTimedOut, .peers = {}, .detail = {}, .everybody = true};
  const test::Simulation simulation(1);
  const auto ends = local_transports(4);
  std::vector<Ranks> named(4);
  test::run(4, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    pause_for(rank == 3 ? kJudgeTimeout / 10 : milliseconds(0));
    named[index] = judge(*ends[index], {nobody_came}, kJudgeTimeout, "they met").suspects();
  });
  CHECK(named == std::vector<Ranks>(4));
  const auto without = local_transports(4);
  test::run(3, [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    named[index] = judge(*without[index], {nobody_came}, kJudgeTimeout, "they met").suspects();
  });
  CHECK(named == std::vector<Ranks>{{3}, {3}, {3}, {}});
}

TEST_CASE("nobody waits for reports that would change nothing") {
  const test::Simulation simulation(1);
  const auto time_to_judge = [&](const FaultReports& others, const FaultReport& own) {
    const auto ends = local_transports(4);
    for (const auto& [rank, fault_report] : others) {
      ends[0]->store().put(concat("byzccl/fault_report/", rank), to_text(fault_report));
    }
    const auto start = Clock::now();
    judge(*ends[0], {own}, kJudgeTimeout, "");
    return Clock::now() - start;
  };
  constexpr Clock::duration kNone{0};
  const FaultReport gone{Kind::kGone, {3}};
  CHECK(time_to_judge({{1, gone}}, gone) > kNone);
  CHECK(time_to_judge({{1, gone}, {2, gone}}, gone) == kNone);
  CHECK(time_to_judge({{1, gone}, {2, gone}, {3, {Kind::kGone, {0}}}}, gone) == kNone);
  const FaultReport lied{Kind::kLied, {3}, "noise"};
  CHECK(time_to_judge({{2, lied}}, lied) == kNone);
  CHECK(time_to_judge({{2, lied}}, gone) > kNone);
  CHECK(time_to_judge({{2, {Kind::kGaveUp, {2}, "full"}}}, gone) == kNone);
  const FaultReport contradicted{Kind::kContradicted, {1, 3}, "a, b"};
  CHECK(time_to_judge({{2, contradicted}}, contradicted) == kNone);
  CHECK(time_to_judge({{2, contradicted}}, gone) > kNone);
  const FaultReport of_three{Kind::kContradicted, {1, 2, 3}, "a, b"};  // two of them may be cleared
  CHECK(time_to_judge({{2, of_three}}, of_three) > kNone);
}

TEST_CASE("the last of those that time out is not named before it can write") {
  // Rank 3 has lost its messages, so all ranks wait for it and it waits for all. Rank 0 writes its
  // report last. In the second case rank 0 could not send its sums either, so all others miss it
  // too.
  for (const Ranks& missed : {Ranks{3}, Ranks{3, 0}}) {
    const test::Simulation simulation(1);
    const auto ends = local_transports(4);
    std::vector<std::string> messages(4);
    test::run(4, [&](int rank) {
      const auto index = static_cast<std::size_t>(rank);
      if (rank == 0) pause_for(kJudgeTimeout / 20);
      const Ranks peers = rank == 3 ? Ranks{0, 1, 2} : rank == 0 ? Ranks{3} : missed;
      messages[index] =
          judge(*ends[index], {{Kind::kTimedOut, peers}}, kJudgeTimeout, "step 0").what();
    });
    for (const std::string& message : messages) {
      CHECK(message ==
            "rank 0 lost rank 3; rank 1 lost rank 3; rank 2 lost rank 3; rank 3 lost rank 0 "
            "(step 0)");
    }
  }
}

TEST_CASE("a rank that wrote why it failed is no longer taken for one that waits") {
  const auto ends = local_transports(3);
  answer(*ends[1], {Presence::kWaits});
  ends[1]->store().put("byzccl/fault_report/1", to_text(FaultReport{Kind::kGone, {0}}));
  ends[2]->store().put("byzccl/fault_report/2", to_text(FaultReport{Kind::kTimedOut, {1}}));
  const TransportError error = judge_as(*ends[0], saw({Kind::kTimedOut, {1}}));
  CHECK(error.what() == std::string("rank 1 did not answer within 300 ms (the words of rank 0)"));
}

TEST_CASE("a late rank that answers is named alone if another one has waited for it as well") {
  const test::Simulation simulation(1);
  const auto ends = local_transports(4);
  answer(*ends[3], {Presence::kHere});
  answer(*ends[1], {Presence::kWaits, 3});
  answer(*ends[2], {Presence::kWaits});
  const TransportError error = judge_as(*ends[0], saw({Kind::kTimedOut, {3}, "", true}));
  CHECK(error.what() == std::string("rank 3 did not answer within 300 ms (the words of rank 0)"));
  CHECK(error.suspects() == Ranks{3});
}

TEST_CASE("reports of a nonexistent rank are ignored") {
  const auto ends = local_transports(3);
  ends[1]->store().put("byzccl/fault_report/3", to_text(FaultReport{Kind::kLied, {1}, "noise"}));
  ends[1]->store().put("byzccl/fault_report/-1", to_text(FaultReport{Kind::kLied, {1}, "noise"}));
  CHECK(judge_as(*ends[0], saw({Kind::kGone, {2}})).suspects() == Ranks{2});
}

TEST_CASE("without a store a rank names whom it knows to blame, else the host of the store") {
  struct Case {
    int n;
    int host;
    FaultReport seen;
    Ranks named;
  };
  for (const Case& given :
       {Case{3, 0, {Kind::kGone, {2}}, {0}}, Case{3, 2, {Kind::kTimedOut, {1}}, {2}},
        Case{3, 1, {Kind::kGone, {2}}, {}},  // the rank hosts the store itself
        Case{3, -1, {Kind::kGone, {2}}, {}}, Case{3, 0, {Kind::kLied, {2}, "noise"}, {2}},
        Case{3, 0, {Kind::kGaveUp, {1}, "full"}, {1}}, Case{2, -1, {Kind::kGone, {0}}, {0}},
        Case{2, -1, {Kind::kTimedOut, {}}, {0}}}) {
    CAPTURE(given.n, given.host, to_text(given.seen));
    test::FaultyTransport transport(local_transports(given.n)[1],
                                    {.store_fails = true, .store_host = given.host});
    CHECK(judge_as(transport, saw(given.seen)).suspects() == given.named);
  }
}

TEST_CASE("the alarm is raised by who judges and by who gives up") {
  for (const bool judges : {false, true}) {
    const auto ends = local_transports(2);
    CHECK_FALSE(somebody_failed(*ends[0]));
    if (judges) {
      judge_as(*ends[1], saw({Kind::kGone, {0}}));
    } else {
      announce(*ends[1], "out of memory");
    }
    CHECK(somebody_failed(*ends[0]));
  }
}

}  // namespace
}  // namespace byzccl::collective::judge_test
