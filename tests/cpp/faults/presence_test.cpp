// SPDX-License-Identifier: MIT
// Tests the answers that a communicator's monitor thread writes to the store when other ranks fail.

#include <algorithm>
#include <byzccl/local_transport.hpp>
#include <chrono>
#include <functional>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "csrc/faults/failure_watch.hpp"
#include "csrc/faults/faults.hpp"
#include "support/catch.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"

namespace byzccl::collective::presence_test {
namespace {

using std::chrono::milliseconds;
using Doing = Waits::State::Doing;

constexpr milliseconds kTimeout{2000};  // the monitor polls ten times a second
constexpr milliseconds kLooks{1000};    // the time for several polls

/// Rank 1 of a group in which rank 2 has failed.
struct Rank {
  explicit Rank(milliseconds timeout = kTimeout, bool alarm = true) : path{.timeout = timeout} {
    if (alarm) announce(*ends[2], "out of memory");
  }

  std::optional<Answer> answer() const {
    return parse_answer(ends[0]->store().get("byzccl/present/1").value_or(""), 3);
  }

  std::optional<std::string> get(Store& store, const std::string& key) {
    ++gets;
    if (hiccup.count() > 0) pause_for(std::exchange(hiccup, {}));
    if (is_lost) throw Error("the store is out of reach");
    return store.get(key);
  }

  int puts = 0;  ///< the rank's writes to the store
  int gets = 0;
  bool is_lost = false;   ///< whether the store is unreachable
  milliseconds hiccup{};  ///< delays the next read
  test::Transports ends = local_transports(3);
  test::ScriptedTransport transport{
      ends[1],
      {.before_store_write = [this] { ++puts; }, .store_get = std::bind_front(&Rank::get, this)}};
  Waits waits{3};
  Path path;
};

TEST_CASE("a rank answers what it is at, once, and takes back that it waits never") {
  const test::Simulation simulation(1);
  Rank rank;
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  pause_for(kLooks);
  CHECK(rank.answer() == Answer{Presence::kHere});
  {
    const Waits::Scope waits(rank.waits, 0);
    pause_for(kLooks / 2);
    CHECK(rank.answer() == Answer{Presence::kWaits, -1, 0});
  }
  pause_for(kLooks);
  CHECK(rank.answer() == Answer{Presence::kWaits, -1, 0});
  CHECK(rank.puts == 2);
}

TEST_CASE("a rank says for which one it has waited for half of the timeout") {
  for (const bool judged : {false, true}) {
    const test::Simulation simulation(1);
    Rank rank;
    // After a verdict, the awaited rank may be late because it is handling the failure.
    if (judged) rank.ends[2]->store().put("byzccl/verdict", "2 \nrank 2 gave up");
    FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
    const Waits::Scope waits(rank.waits, 0);
    pause_for(kLooks / 2);
    CHECK(rank.answer() == Answer{Presence::kWaits, -1, 0});
    pause_for(kLooks);
    CHECK(rank.answer() == Answer{Presence::kWaits, judged ? -1 : 0, 0, judged ? -1 : 0});
    pause_for(kLooks);
    CHECK(rank.puts == 2);
  }
}

TEST_CASE("a rank that could not answer accepts a verdict only if another failed meanwhile") {
  for (const bool has_failed : {false, true}) {
    const test::Simulation simulation(1);
    Rank rank(kTimeout, false);
    rank.hiccup = kTimeout / 4;
    FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
    pause_for(kTimeout / 8);
    rank.ends[2]->store().put("byzccl/verdict", "1 \nrank 1 did not answer");
    if (has_failed) announce(*rank.ends[0], "out of memory");
    pause_for(kLooks);
    announce(*rank.ends[0], "out of memory");  // must not validate a planted verdict afterwards
    pause_for(kLooks);
    CHECK(failure_watch.verdict_while_stopped().has_value() == has_failed);
    CHECK(rank.answer().has_value() == !has_failed);
  }
}

TEST_CASE("a rank closes its connections when a verdict stands, and before it has checked that") {
  for (const bool stands : {false, true}) {
    const test::Simulation simulation(1);
    Rank rank(kTimeout, false);
    if (stands) rank.ends[0]->store().put("byzccl/verdict", "2 \nrank 2 did not answer");
    std::vector<Deadline> closed;
    const Witness witness{.seen = {.kind = FaultReport::Kind::kTimedOut, .peers = {2}},
                          .close = [&] { closed.push_back(Clock::now()); }};
    const Deadline start = Clock::now();
    CHECK(judge(rank.transport, witness, kTimeout, "step 0").suspects() == std::vector{2});
    CHECK(Clock::now() >= start + time_to_answer(kTimeout));
    CHECK(closed == (stands ? std::vector{start} : std::vector<Deadline>{}));
  }
}

TEST_CASE("it takes longer to get stuck than to judge, however short the timeout is") {
  CHECK(time_to_be_stuck(kTimeout) == kTimeout / 2);
  CHECK(time_to_be_stuck(milliseconds(60)) == milliseconds(75));
}

TEST_CASE("a rank answers in every state of its worker, unless that has long hung") {
  const Stage stage = GENERATE(Stage::kRendezvous, Stage::kTogether, Stage::kLeaving);
  const Doing doing = GENERATE(Doing::kComputes, Doing::kPosts, Doing::kWaits);
  const bool for_long = GENERATE(false, true);
  CAPTURE(stage, doing, for_long);
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  rank.waits.enter(stage);
  { const Waits::Scope before(rank.waits); }
  std::optional<Waits::Scope> scope;
  if (doing == Doing::kPosts) scope.emplace(rank.waits);
  if (doing == Doing::kWaits) scope.emplace(rank.waits, 0);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  pause_for(for_long ? kTimeout * 6 / 10 : kTimeout * 4 / 10);
  CHECK_FALSE(rank.answer().has_value());
  announce(*rank.ends[2], "out of memory");
  pause_for(3 * poll_interval(kTimeout));  // the time that failed ranks allow for an answer
  const bool is_at_work =
      doing == Doing::kPosts || (doing != Doing::kWaits && stage == Stage::kLeaving);
  CHECK(rank.answer().has_value() == !(for_long && is_at_work));
}

TEST_CASE("a rank whose device is stalled in a call answers that it waits") {
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  const FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  for (int poll = 0; poll < 100; ++poll) {
    rank.waits.note_device_keeps_up(true);
    rank.waits.note_stall();
    pause_for(kTimeout / 100);
  }
  announce(*rank.ends[2], "out of memory");
  pause_for(time_to_answer(kTimeout));
  CHECK(rank.answer() == Answer{Presence::kWaits});
}

TEST_CASE("a rank admits that its device is behind after half of the timeout, and never retracts") {
  const auto [behind, since, admits] =  // in tenths of the timeout
      GENERATE(table<int, int, bool>({{3, 0, false}, {7, 0, true}, {7, 3, true}, {7, 6, false}}));
  CAPTURE(behind, since);
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  rank.waits.note_device_keeps_up(true);
  pause_for(kTimeout * behind / 10);
  rank.waits.note_device_keeps_up(false);
  pause_for(kTimeout * since / 10);
  announce(*rank.ends[2], "out of memory");
  pause_for(2 * kTimeout);
  CHECK(rank.answer() == Answer{.presence = Presence::kHere, .is_behind = admits});
  CHECK(failure_watch.admits_being_behind() == admits);
}

TEST_CASE("a rank that another keeps waiting does not take its device to be behind") {
  const bool on_device = GENERATE(false, true);
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  rank.waits.note_device_keeps_up(true);
  if (on_device) {
    rank.waits.set_device_wait({{0, Clock::now()}});
    pause_for(kTimeout);
    rank.waits.set_device_wait(std::nullopt);
  } else {
    const Waits::Scope waits(rank.waits, 0);
    pause_for(kTimeout);
  }
  pause_for(kTimeout / 4);
  CHECK_FALSE(failure_watch.admits_being_behind());
}

TEST_CASE("an unreachable store is asked less and less often, and gets answers once it is back") {
  const test::Simulation simulation(1);
  Rank rank;
  rank.is_lost = true;
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  pause_for(20 * kLooks);
  CHECK(rank.gets == 5);
  rank.is_lost = false;
  pause_for(20 * kLooks);
  CHECK(rank.answer() == Answer{Presence::kHere});
}

/// Simulates a worker that waits for a series of messages, each for `wait`, for `time` in total.
void get_on(Rank& rank, milliseconds wait, Clock::duration time) {
  const Deadline end = Clock::now() + time;
  while (Clock::now() < end) {
    const Waits::Scope waits(rank.waits, 0);
    pause_for(std::min<Clock::duration>(wait, end - Clock::now()));
  }
}

TEST_CASE("short waits for a rank add up, in one call") {
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  get_on(rank, kTimeout / 10, kTimeout * 2 / 10);
  CHECK_FALSE(failure_watch.has_waited_long());
  get_on(rank, kTimeout / 10, kTimeout / 10);
  CHECK(failure_watch.has_waited_long());
  {
    const Waits::Scope waits(rank.waits, 2);
    announce(*rank.ends[2], "out of memory");
    pause_for(kTimeout / 5);
  }
  CHECK(rank.answer() == Answer{Presence::kWaits, -1, 0});
  rank.waits.begin("the next call");
  CHECK_FALSE(failure_watch.has_waited_long());
}

TEST_CASE("long waits excuse a rank that computes after them, until it is late by itself") {
  const bool is_late = GENERATE(false, true);
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  get_on(rank, kTimeout, kTimeout * 6 / 10);
  pause_for(is_late ? kTimeout : kTimeout / 10);
  announce(*rank.ends[2], "out of memory");
  pause_for(3 * poll_interval(kTimeout));
  CHECK(rank.answer() == Answer{is_late ? Presence::kHere : Presence::kWaits, -1, 0});
  get_on(rank, milliseconds(1), milliseconds(1));  // a wait that fails at once
  CHECK(failure_watch.has_waited_long() == !is_late);
}

TEST_CASE("the time in which a process was stopped is no waiting") {
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  failure_watch.stop();  // the monitor does not poll from here on
  get_on(rank, kTimeout, kTimeout);
  CHECK_FALSE(failure_watch.has_waited_long());
  CHECK_FALSE(failure_watch.has_waited_long());  // nor after the monitor has noticed the stop
}

TEST_CASE("while nobody fails, a rank asks the store once a look at most, and writes nothing") {
  const test::Simulation simulation(1);
  Rank rank(kTimeout, false);
  FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
  get_on(rank, milliseconds(10), 10 * kTimeout);
  CHECK(rank.gets <= 10 * kTimeout / poll_interval(kTimeout));
  CHECK(rank.puts == 0);
}

TEST_CASE("a rank answers in time, however often its worker turns to something else") {
  const milliseconds look = poll_interval(kTimeout);
  for (const milliseconds wait : {look / 7, look / 2, look, 4 * look}) {
    for (const int before : {0, 1, 2, 9}) {  // waits that end before another rank fails
      CAPTURE(wait.count(), before);
      const test::Simulation simulation(1);
      Rank rank(kTimeout, false);
      FailureWatch failure_watch(rank.transport, rank.waits, rank.path);
      get_on(rank, wait, before * wait);
      announce(*rank.ends[2], "out of memory");
      get_on(rank, wait, 3 * look);  // the time that failed ranks allow for an answer
      CHECK(rank.answer().has_value());
    }
  }
}

}  // namespace
}  // namespace byzccl::collective::presence_test
