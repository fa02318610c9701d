// SPDX-License-Identifier: MIT
// The meetings of ranks, and the confirmation of differences between their replicas.

#include "csrc/health/inspections/meetings.hpp"

#include <deque>
#include <future>

#include "csrc/health/inspections/confirmation.hpp"
#include "health/support.hpp"
#include "support/catch.hpp"

namespace byzccl::health::meetings_test {
namespace {

using namespace std::chrono_literals;
using testing::Job;
using Kind = Difference::Kind;
using Keys = std::vector<std::string>;

/// Rank 2 is to get these of its four parameters.
ReplicaOutcome damage_in(const Keys& keys) {
  ReplicaOutcome outcome{{{Kind::kDamaged, {{2}, {0, 1}}, keys.front()}}};
  outcome.repairs.emplace_back(std::vector{0, 1}, ReplicaOutcome::Wanted{{2, keys}});
  for (const std::string& key : keys) outcome.unequal[key] = true;
  outcome.is_broad = keys.size() > 1;
  return outcome;
}

ReplicaOutcome difference_in(const std::string& key, Kind kind = Kind::kTie) {
  return {{{kind, {{0}, {1}, {2}}, key}}, {}, {{key, kind != Kind::kRounding}}};
}

bool waits(Confirmation& confirmation, std::int64_t step, const ReplicaOutcome& outcome) {
  return confirmation.defer(step, outcome, /*can_confirm=*/true).has_value();
}

TEST_CASE("a difference waits for an update if the program may have caused it") {
  Confirmation confirmation;
  CHECK_FALSE(waits(confirmation, 0, {}));
  CHECK_FALSE(waits(confirmation, 0, damage_in({"a"})));
  CHECK(waits(confirmation, 0, damage_in({"a", "b"})));
  CHECK(waits(confirmation, 0, difference_in("a")));
  CHECK(waits(confirmation, 0, difference_in("a", Kind::kDiffers)));
  CHECK_FALSE(confirmation.defer(0, difference_in("a"), /*can_confirm=*/false));
  CHECK_FALSE(confirmation.is_waiting());
}

TEST_CASE("a confirmed difference needs no new confirmation for 16 steps, or until a load") {
  Confirmation confirmation;
  const ReplicaOutcome tie = difference_in("a");
  REQUIRE(std::get<NotCovered>(confirmation.defer(10, tie, true).value()).blocks);
  REQUIRE(confirmation.prefers(tie));
  confirmation.note_accepted(tie);
  CHECK_FALSE(waits(confirmation, 25, tie));
  CHECK(waits(confirmation, 25, difference_in("b")));
  CHECK_FALSE(std::get<Failed>(confirmation.defer(26, tie, true).value()).is_proof);
  confirmation.after_load();
  CHECK_FALSE(confirmation.is_waiting());
  CHECK(waits(confirmation, 11, tie));
}

TEST_CASE("a damaged replica stays proven while the next difference waits") {
  Confirmation confirmation;
  const ReplicaOutcome damage = damage_in({"a", "b"});
  confirmation.note_accepted(damage);
  CHECK(std::get<Failed>(confirmation.defer(100, damage, true).value()).is_proof);
}

TEST_CASE("a tie that appears only after the update does not replace the first outcome") {
  Confirmation confirmation;
  REQUIRE(waits(confirmation, 0, damage_in({"a", "b"})));
  CHECK_FALSE(confirmation.prefers(difference_in("a")));
}

TEST_CASE("any difference waits once one has been gone after an update, apart from rounding") {
  Confirmation confirmation;
  REQUIRE(waits(confirmation, 0, difference_in("a")));
  CHECK(confirmation.prefers(difference_in("a", Kind::kRounding)));
  CHECK(waits(confirmation, 1, damage_in({"a"})));
  CHECK_FALSE(waits(confirmation, 2, {}));
}

TEST_CASE("checks in a row wait for an update for 256 steps in all") {
  Confirmation confirmation;
  CHECK_FALSE(confirmation.is_overdue(0));
  REQUIRE(waits(confirmation, 0, difference_in("a")));
  CHECK_FALSE(confirmation.is_overdue(300));
  REQUIRE(waits(confirmation, 400, difference_in("a")));
  CHECK_FALSE(confirmation.is_overdue(555));
  CHECK(confirmation.is_overdue(556));
}

/// Three ranks, whose only inspection joins their details if their reports differ.
struct Ranks {
  Ranks() {
    for (int rank = 0; rank < 3; ++rank) {
      jobs.emplace_back(3, Settings(), rank);
      meetings.emplace_back(&store, [this](const std::string& key) {
        const std::lock_guard lock(mutex);
        if (fails_to_leave) throw Error("the store has gone");
        store.put(key, std::to_string(++left));
        return left;
      });
    }
  }

  Inspections inspections(int rank, const std::string& report) {
    Inspection one{"one"};
    one.report = [=](std::int64_t) {
      if (report.empty()) throw std::runtime_error("no memory");
      return Inspection::Texts{report, concat("of ", rank, ";")};
    };
    one.merge = [](const TextsByRank& reports, const FetchDetails& fetch) {
      std::string merged = "+";
      for (const auto& [other, own] : reports) {
        if (own != reports.begin()->second) merged += fetch(other).value_or("");
      }
      return merged;
    };
    return {jobs[rank].monitor, {one}, [](const std::exception& error) { return error.what(); }};
  }

  /// Returns the merged text, or why there is none.
  std::string inspect(int rank, const std::string& report, Clock::duration timeout = 60s) {
    const auto sleep = [&](Clock::duration time) { pause_for(rank > 0 ? 100ms : time); };
    const Inspected found =
        meetings[rank].inspect({jobs[rank].monitor, {}, sleep}, meetings[rank].topic("", "test"),
                               inspections(rank, report), 0, timeout);
    const auto* const none = std::get_if<NoResult>(&found);
    return none != nullptr ? none->reason : std::get<TextsByName>(found).at("one");
  }

  /// Returns the result, if all get the same. Rank 0 comes last.
  std::string inspect_on_all(const Keys& reports) {
    auto one = std::async(std::launch::async, [&] { return inspect(1, reports[1]); });
    auto two = std::async(std::launch::async, [&] { return inspect(2, reports[2]); });
    pause_for(20ms);
    std::string own = inspect(0, reports[0]);
    {
      const std::lock_guard lock(mutex);
      CHECK(std::exchange(left, 0) == 2);  // The store may end with rank 0.
    }
    CHECK(Keys{one.get(), two.get()} == Keys{own, own});
    return own;
  }

  testing::MemoryStore store;
  std::deque<Job> jobs;
  std::deque<Meetings> meetings;
  std::mutex mutex;
  std::int64_t left = 0;
  bool fails_to_leave = false;
};

TEST_CASE("all ranks get the result of a meeting before the lowest one returns") {
  Ranks ranks;
  CHECK(ranks.inspect_on_all({"a", "a", "a"}) == "+");
  CHECK(ranks.inspect_on_all({"a", "a", "b"}) == "+of 2;");
  CHECK(ranks.inspect_on_all({"a", "", "a"}) ==
        "the model of rank 1 (node-1) could not be inspected: no memory");
}

TEST_CASE("the ranks that come too late get the same answer, and can meet again") {
  Ranks ranks;
  const std::string first = ranks.inspect(1, "a", 1ms);
  CHECK(first == "ranks 0, 2 did not join the inspection of the model within 0.001 s");
  for (const int rank : {0, 2}) CHECK(ranks.inspect(rank, "a", 1ms) == first);
  CHECK(ranks.inspect_on_all({"a", "a", "a"}) == "+");
}

TEST_CASE("a rank keeps the result of a meeting if the store fails afterwards") {
  Ranks ranks;
  ranks.fails_to_leave = true;
  ranks.store.put("meeting/test/1/left", "2");
  auto one = std::async(std::launch::async, [&] { return ranks.inspect(1, "a"); });
  auto two = std::async(std::launch::async, [&] { return ranks.inspect(2, "a"); });
  CHECK(Keys{ranks.inspect(0, "a"), one.get(), two.get()} == Keys{"+", "+", "+"});
}

TEST_CASE("a difference without a confirmation is a missed check, or only a warning at the end") {
  Ranks ranks;
  Job& job = ranks.jobs[0];
  Confirmation confirmation;
  Inspections inspections = ranks.inspections(0, "a");
  inspections.all[0].confirmation = &confirmation;
  inspections.all[0].confirm = [](const std::optional<std::string>&) {
    const Notice split{"replicas-split", 0, {{"parameter", "a"}, {"groups", "0 | 1 | 2"}}};
    return Findings{Failed{0, split}, Damaged{0, split, /*is_logged=*/true}};
  };
  REQUIRE(waits(confirmation, 0, difference_in("a")));
  SECTION("the other ranks do not come") {
    CHECK_FALSE(ranks.meetings[0].confirm({job.monitor}, inspections, 1ms));
    CHECK(job.host.codes() == Keys{"check-missed"});
  }
  SECTION("the job closes") {
    inspections.before_close();
    CHECK(job.host.codes() == Keys{"replicas-split"});
  }
  CHECK_FALSE(confirmation.is_waiting());
  CHECK(job.monitor.record().damage().empty());
}

}  // namespace
}  // namespace byzccl::health::meetings_test
