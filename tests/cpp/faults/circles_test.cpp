// SPDX-License-Identifier: MIT
// Tests wait-for cycles: ranks that wait for each other after a lost message are blamed together.

#include "csrc/faults/circles.hpp"

#include <chrono>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "csrc/faults/report_reader.hpp"
#include "csrc/faults/verdict.hpp"
#include "support/catch.hpp"
#include "support/faulty_transport.hpp"
#include "support/ranks.hpp"
#include "support/simulation.hpp"

namespace byzccl::collective::circles_test {
namespace {

using std::chrono::milliseconds;
using Kind = FaultReport::Kind;
using Ranks = std::vector<int>;

constexpr milliseconds kTimeout{1000};

/// @param awaited  the peer that each rank waits for
Statements stuck(const std::map<int, int>& awaited) {
  Statements words;
  for (const auto& [rank, peer] : awaited) {
    words.fault_reports[rank] = {
        .kind = Kind::kTimedOut, .peers = {peer}, .has_waited = true, .was_stuck = true};
  }
  return words;
}

TEST_CASE("the ranks of a circle are named, and not those that wait for them") {
  const Statements two = stuck({{0, 3}, {1, 0}, {2, 3}, {3, 2}});
  CHECK(suspects_of(two, 4) == Ranks{2, 3});
  CHECK(explain_suspects({2, 3}, two, kTimeout) ==
        "rank 2 waits for rank 3, and rank 3 for rank 2: a message between them has vanished, or "
        "one of them holds it back");
  Statements five = stuck({{0, 2}, {2, 1}, {1, 0}, {3, 4}, {4, 3}});
  CHECK(suspects_of(five, 5) == Ranks{3, 4});  // the shorter cycle
  five.fault_reports[4].peers = {0};
  CHECK(suspects_of(five, 5) == Ranks{0, 1, 2});
  CHECK(suspects_of(stuck({{0, 3}, {3, 0}, {1, 2}, {2, 1}}), 4) == Ranks{0, 3});  // the first cycle
}

TEST_CASE("a circle of more than three is shown, but not named") {
  const Statements words = stuck({{0, 3}, {1, 0}, {2, 1}, {3, 2}});
  CHECK(suspects_of(words, 4).empty());
  CHECK(explain_suspects({}, words, kTimeout)
            .starts_with("rank 0 waits for rank 3, rank 3 for rank 2, rank 2 for rank 1, and rank "
                         "1 for rank 0: "));
}

TEST_CASE("only ranks that were stuck on another before any verdict form a circle") {
  Statements words = stuck({{0, 1}, {1, 0}});
  FaultReport& report = words.fault_reports[1];
  report.kind = Kind::kGone;  // Gloo closes all connections of the first rank to time out
  CHECK(suspects_of(words, 2) == Ranks{0, 1});
  CHECK(
      circles_in({{{1, *parse_fault_report(to_text(report), 2)}, {0, words.fault_reports[0]}}, {}})
          .size() == 1);
  SECTION("after a verdict") { report.after_verdict = true; }
  SECTION("not stuck") { report.was_stuck = false; }
  SECTION("on nobody") { report.peers.clear(); }
  SECTION("on itself") { report.peers = {1, 0}; }
  CHECK(circles_in(words).empty());
}

TEST_CASE("a rank that has not failed is in a circle as long as it answers that it is stuck") {
  Statements words = stuck({{2, 0}});
  const Answer answer{.presence = Presence::kWaits, .awaited = 2, .slowest = 1, .stuck_on = 2};
  CHECK(parse_answer(to_text(answer), 3) == answer);
  words.add(0, answer);
  words.add(1, answer);
  CHECK(suspects_of(words, 3) == Ranks{0, 2});
  words.fault_reports[0] = {.peers = {2}, .after_verdict = true};  // its answer still counts
  CHECK(suspects_of(words, 3) == Ranks{0, 2});
  SECTION("its wait has ended") { words.add(0, {.presence = Presence::kWaits, .awaited = 2}); }
  SECTION("its report says otherwise") { words.fault_reports[0].after_verdict = false; }
  CHECK(circles_in(words).empty());
}

TEST_CASE("all believe a verdict that names a whole circle, unless it spares a liar") {
  Statements words = stuck({{0, 1}, {1, 0}, {2, 0}});
  for (const int me : {0, 1, 2}) {
    CHECK(agrees({{0, 1}, ""}, words, me, 3));
    for (const Ranks& named : {Ranks{0}, Ranks{0, 2}, Ranks{0, 1, 2}}) {
      CHECK_FALSE(agrees({named, ""}, words, me, 3));
    }
  }
  words.fault_reports[2] = {Kind::kLied, {3}, "noise"};
  CHECK_FALSE(agrees({{0, 1}, ""}, words, 2, 4));
  words.fault_reports[2].peers = {1};
  CHECK(agrees({{0, 1}, ""}, words, 2, 4));
}

/// Runs an all-reduce, and returns the error of each rank.
std::vector<TransportError> errors_of(const std::vector<std::shared_ptr<Transport>>& ends) {
  std::vector<TransportError> errors(ends.size(), TransportError("none"));
  test::run(static_cast<int>(ends.size()), [&](int rank) {
    const auto index = static_cast<std::size_t>(rank);
    Communicator communicator(ends[index], {.timeout = kTimeout});
    std::vector<float> x(4096, 1.0f);
    try {
      communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32, Rule::parse("median"))
          .wait();
    } catch (const TransportError& error) {
      errors[index] = error;
    }
  });
  return errors;
}

TEST_CASE("all ranks name both ends of a link that loses its messages") {
  const test::Simulation simulation(1);
  auto ends = local_transports(5);
  const auto lose_some = [](test::FaultyTransport& rank, test::Letter letter) {
    if (letter.peer != 1) rank.post(std::move(letter));
  };
  ends[3] = std::make_shared<test::FaultyTransport>(ends[3], test::FaultPlan{.strike = lose_some});
  for (const TransportError& error : errors_of(ends)) {
    CAPTURE(error.what());
    CHECK(error.suspects() == Ranks{1, 3});
  }
}

TEST_CASE("a rank takes back that it is stuck when its wait ends, unless a verdict stands") {
  const int late = GENERATE(0, 1);
  for (const std::string verdict : {"", "unreadable", "\nnobody"}) {
    const test::Simulation simulation(1);
    const auto ends = local_transports(2);
    Store& store = ends[1]->store();
    store.put("byzccl/alarm", "!");
    const auto other_answer = [&] { return *parse_answer(*store.get(presence_key(1 - late)), 2); };
    test::run(2, [&](int rank) {
      Communicator communicator(ends[static_cast<std::size_t>(rank)], {.timeout = kTimeout});
      if (rank == late) {
        pause_for(kTimeout * 8 / 10);
        CHECK(other_answer().stuck_on == late);
        if (!verdict.empty()) store.put("byzccl/verdict", verdict);
      }
      float x = 1;
      communicator.all_reduce(&x, 1, DType::kFloat32, Rule::parse("mean")).wait();
      pause_for(kTimeout / 4);
    });
    CHECK(other_answer().awaited == late);
    CHECK(other_answer().stuck_on == (parse_verdict(verdict, 2) ? late : -1));
  }
}

TEST_CASE("a rank is not stuck on a peer that ends a short wait, however long it waited before") {
  const test::Simulation simulation(1);
  auto ends = local_transports(3);
  const auto store = ends[0];
  bool is_first = true;
  const auto be_late_and_close = [&](test::FaultyTransport& rank, test::Letter letter) {
    if (letter.part() == test::Part::kOwn) {
      pause_for(kTimeout / 10);
      return rank.abort();
    }
    if (std::exchange(is_first, false)) pause_for(kTimeout * 6 / 10);
    rank.post(std::move(letter));
  };
  ends[2] = std::make_shared<test::FaultyTransport>(ends[2],
                                                    test::FaultPlan{.strike = be_late_and_close});
  errors_of(ends);
  const auto report = parse_fault_report(store->store().get(fault_report_key(0)).value(), 3);
  CHECK((report->has_waited && !report->was_stuck));
}

}  // namespace
}  // namespace byzccl::collective::circles_test
