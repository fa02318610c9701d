// SPDX-License-Identifier: MIT
// The inspections that need no tensors. Python's tests run them in whole jobs.

#include <deque>
#include <limits>
#include <tuple>

#include "csrc/health/inspections/damage.hpp"
#include "csrc/health/inspections/earlier_runs.hpp"
#include "csrc/health/inspections/gradient_notices.hpp"
#include "csrc/health/inspections/lost_updates.hpp"
#include "csrc/health/inspections/replica_findings.hpp"
#include "csrc/health/inspections/stalls.hpp"
#include "health/support.hpp"
#include "support/catch.hpp"

namespace byzccl::health::inspections_test {
namespace {

using testing::Folder;
using testing::Job;
using testing::MemoryStore;
using Codes = std::vector<std::string>;
using Steps = std::vector<std::int64_t>;

constexpr double kInfinity = std::numeric_limits<double>::infinity();

/// The ranks of a job that share a store.
std::deque<Job> connected_jobs(int size, const Settings& settings = {}) {
  const auto store = std::make_shared<MemoryStore>();
  std::deque<Job> jobs;
  for (int rank = 0; rank < size; ++rank) {
    Job& job = jobs.emplace_back(size, settings, rank);
    job.monitor.reporter().connect(store, std::make_shared<MemoryStore>(), /*reads=*/false);
  }
  return jobs;
}

/// Reports and results travel as text.
DamageJudge::Merged merged_searches(const std::vector<ValueSearch>& searches) {
  std::deque<std::string> texts;
  TextsByRank reports;
  for (int rank = 0; rank < std::ssize(searches); ++rank)
    reports[rank] = texts.emplace_back(json_text(searches[rank].report()));
  return from_text<DamageJudge::Merged>(
      json_text(DamageJudge::merge(ParsedReports<ValueSearch::Report>(reports).by_rank)));
}

template <class Kind>
bool ends_with(const Findings& findings) {
  return !findings.empty() && std::holds_alternative<Kind>(findings.back());
}

Report failed_report() {
  Report report;
  report.failed = true;
  return report;
}

TEST_CASE("which other shard explains a huge value") {
  const auto [other, is_mask] = GENERATE(table<Extreme, bool>({
      {{"w", "1", -1e30}, true},
      {{"w", "1", -1e27, /*is_accepted=*/true}, true},
      {{"w", "1", -1e20, /*is_accepted=*/true}, false},
      {{"w", "1", -1e27}, false},
      {{"w", "1", -kInfinity}, false},
      {{"w", "0", -1e30, /*is_accepted=*/true}, false},
      {{"v", "1", -1e30}, false},
  }));
  const Extreme own{"w", "0", -1e30};
  CHECK(parts_of_masks({own, other}).contains(own) == is_mask);
}

TEST_CASE("-inf in one shard is damage, and in two it may be a mask") {
  const auto shard = [](const char* name) {
    const Extreme extreme{"w", name, -kInfinity};
    return ValueSearch{.doubts = {{{"w"}, extreme}}, .extremes = {extreme}, .has_read = true};
  };
  const Job job(2);
  const auto one = merged_searches({shard("0"), {.has_read = true}});
  const auto both = merged_searches({shard("0"), shard("1")});
  CHECK(ends_with<Damaged>(DamageJudge().judge(job.monitor, 0, one, /*repairs=*/false)));
  CHECK(ends_with<Failed>(DamageJudge().judge(job.monitor, 0, both, /*repairs=*/false)));
  CHECK(DamageJudge::ruin(job.monitor, 0, both).empty());
}

TEST_CASE("a damaged minority has time for its repair, and a majority has none") {
  const Job job(3, {.enforces = true, .verify_every = 10});
  const ValueSearch sound{.has_read = true};
  const ValueSearch damaged{.damages = {{"w"}, {"v"}}, .has_read = true};
  const auto minority = merged_searches({sound, damaged, sound});
  DamageJudge judge;
  const Failed first = std::get<Failed>(judge.judge(job.monitor, 0, minority, true).back());
  CHECK(first.notice->values.at("tensors") == Json("w and 1 more tensors"));
  CHECK(first.notice->values.at("case") == Json("replica"));
  CHECK_FALSE(std::get<Failed>(judge.judge(job.monitor, 10, minority, true).back()).notice);
  CHECK(ends_with<Damaged>(judge.judge(job.monitor, 20, minority, true)));
  CHECK(ends_with<Passed>(judge.judge(job.monitor, 30, merged_searches({sound}), true)));
  CHECK(ends_with<Damaged>(
      judge.judge(job.monitor, 40, merged_searches({damaged, damaged, sound}), true)));
}

TEST_CASE("a check that has read nothing does not pass") {
  const Job job(1);
  const Findings found = DamageJudge().judge(job.monitor, 0, merged_searches({{}}), false);
  CHECK(std::get<NotCovered>(found.back()).blocks);
}

TEST_CASE("fifty lost updates are damage until a checkpoint is loaded") {
  Job job;
  LostUpdates lost;
  const Report sound;
  const Report failed = failed_report();
  Steps damaged;
  for (std::int64_t step = 0; step < 70; ++step) {
    const Findings found = lost.after_step(job.monitor, {step, {step < 5 ? &sound : &failed}}, {});
    lost.note_end(step + 1, /*was_skipped=*/false);
    if (ends_with<Damaged>(found)) damaged.push_back(step);
    job.monitor.take_all(LostUpdates::kName, found);
  }
  CHECK(damaged == Steps{55});
  CHECK(job.host.codes() == Codes{"non-finite-steps", "updates-lost"});
  CHECK(lost.report().first == 5);
  CHECK(lost.judge(70, {}).empty());
  lost.after_load();
  CHECK(ends_with<Passed>(lost.judge(80, lost.report())));
}

TEST_CASE("the updates that one rank has lost reach the others in a check") {
  const Job job;
  LostUpdates own;
  LostUpdates other;
  CHECK(own.after_step(job.monitor, {59}, {.own_run = 50}).empty());
  const LostUpdates::Loss reports[] = {other.report(), own.report()};
  const Findings found = other.judge(60, LostUpdates::merge({{0, reports}, {1, reports + 1}}));
  CHECK(std::get<Revoked>(found.front()).step == 11);
  CHECK(ends_with<Damaged>(found));
}

TEST_CASE("in a stall, all ranks learn of one rank's damage in the same step") {
  const bool is_stalled = GENERATE(false, true);
  std::deque<Job> jobs = connected_jobs(3);
  std::vector<Stalls> stalls(jobs.size());
  const Report report = is_stalled ? failed_report() : Report();
  Steps damaged;
  int searches = 0;
  for (std::int64_t step = 0; step < 12; ++step) {
    for (int rank = 0; rank < std::ssize(jobs); ++rank) {
      const auto search = [&] {
        ++searches;
        return rank == 2 && step > 0 ? std::optional(Damage{"w"}) : std::nullopt;
      };
      const Findings found =
          stalls[rank].after_step(jobs[rank].monitor, {step, {&report}}, {search});
      if (ends_with<Damaged>(found)) damaged.push_back(step);
      jobs[rank].monitor.take_all(Stalls::kName, found);
    }
  }
  CHECK(damaged == (is_stalled ? Steps{6, 6, 6} : Steps{}));
  CHECK(searches == (is_stalled ? 6 : 3));
}

TEST_CASE("a device that an earlier run has confirmed is distrusted until its release") {
  Job job(3);
  job.monitor.resume({.faulty = {{Machine{"node-1"}, 7}}});
  const auto report = KnownFaults::report(job.monitor);
  const auto merged = KnownFaults::merge(job.monitor, {{0, &report}});
  const auto found = std::get<Distrusted>(KnownFaults::judge(job.monitor, 0, merged).back());
  CHECK(found.identified == std::vector{1});
  job.monitor.verdicts().release(1);
  CHECK(ends_with<NotCovered>(KnownFaults::judge(job.monitor, 0, merged)));
  const auto later = KnownFaults::report(job.monitor);
  const auto cleared = KnownFaults::merge(job.monitor, {{0, &later}});
  CHECK(ends_with<Passed>(KnownFaults::judge(job.monitor, 1, cleared)));
}

TEST_CASE("a third attempt from the same start is refused") {
  const Folder folder;
  const auto is_refused = [&](const RepeatedFailures::Start& start) {
    Job job(1, {.on_fault = OnFault::kThrowIfDamaged});
    job.monitor.open_log(folder / "log.jsonl");
    RepeatedFailures failures;
    const bool refuses = ends_with<Damaged>(failures.ask(job.monitor, start));
    job.monitor.take_all(RepeatedFailures::kName, failures.before_stop(job.monitor, 9, start));
    job.monitor.close(std::nullopt, /*is_stop=*/false, /*may_stop=*/false);
    return refuses;
  };
  CHECK_FALSE(is_refused({"weights", "options"}));
  CHECK_FALSE(is_refused({"weights", "options"}));
  CHECK(is_refused({"weights", "options"}));
  SECTION("other options") { CHECK_FALSE(is_refused({"weights", "other options"})); }
  SECTION("other weights") { CHECK_FALSE(is_refused({"other weights", "options"})); }
}

TEST_CASE("a difference between replicas is reported once, and is damage unless it is repaired") {
  const bool can_repair = GENERATE(false, true);
  Job job(4, {.enforces = true});
  ReplicaFindings replicas;
  for (const std::int64_t step : {0, 5}) {
    const ReplicaOutcome outcome{
        {{Difference::Kind::kDamaged, {{2}, {0, 1, 3}}, "w"}}, {}, {{"w", true}}};
    job.monitor.take_all(kReplicas, replicas.accept(job.monitor, {step, can_repair}, outcome));
    CHECK(job.monitor.record().damage().empty() == (can_repair || step == 0));
  }
  CHECK(job.host.codes() == Codes{"replica-mismatch"});
  CHECK(replicas.damaged_replicas() == 1);
  CHECK(ends_with<Passed>(replicas.accept(job.monitor, {20}, {})));
}

TEST_CASE("a replica that needs a third repair without having trained soundly is damage") {
  Job job(4, {.enforces = true});
  ReplicaFindings replicas;
  const auto check = [&](std::int64_t step, bool is_damaged) {
    ReplicaOutcome found;
    if (is_damaged) found.findings = {{Difference::Kind::kDamaged, {{2}, {0, 1, 3}}, "w\n\x1b[2J"}};
    job.monitor.take_all(kReplicas,
                         replicas.accept(job.monitor, {step, /*can_repair=*/true}, found));
    return job.monitor.record().damage().empty();
  };
  for (const std::int64_t step : {0, 1, 2, 10}) REQUIRE(check(step, true));
  SECTION("check_model() has passed right after the second") {
    REQUIRE(check(10, false));
    REQUIRE_FALSE(check(20, true));
    CHECK(job.host.codes(Level::kInfo) ==
          Codes{"replica-mismatch", "replica-mismatch", "repair-held", "repair-undone"});
    CHECK(job.monitor.record().damage().at(kReplicas).verdict.reason.ends_with(" w ?[2J"));
  }
  SECTION("a later check has passed") {
    REQUIRE(check(11, false));
    CHECK(check(20, true));
  }
}

TEST_CASE("one rank warns of a guarded update, and is blamed only if the lowest has none") {
  const bool strikes_all = GENERATE(false, true);
  std::deque<Job> jobs = connected_jobs(3);
  std::vector<GuardNotices> guards(jobs.size(), GuardNotices(/*enforces=*/true));
  using Said = std::tuple<std::int64_t, int, std::vector<int>>;
  std::vector<Said> said;
  for (std::int64_t step = 0; step < 5; ++step) {
    for (int rank = 0; rank < std::ssize(jobs); ++rank) {
      const std::int64_t count = step > 0 && (strikes_all || rank > 0) ? 1 : 0;
      guards[rank].note_step(jobs[rank].monitor, {step});
      for (const Finding& each : guards[rank].take(jobs[rank].monitor, count))
        said.emplace_back(step, rank, std::get<Notice>(each).job_ranks);
    }
  }
  CHECK(said == std::vector{strikes_all ? Said{1, 0, {}} : Said{3, 1, {1}}});
}

TEST_CASE("the first rank to claim a lasting gradient names it") {
  std::deque<Job> jobs = connected_jobs(3);
  const auto names_of = [](const LastingNotices::Ids&) { return Codes{"a", "b", "c", "d"}; };
  for (const int rank : {1, 2}) {
    LastingNotices lasting(/*enforces=*/true);
    lasting.note({1}, /*isolates=*/true);
    CHECK(lasting.after_step(jobs[rank].monitor, 0, names_of).empty());
    CHECK(lasting.after_step(jobs[rank].monitor, 1, names_of).empty());
    const Findings found = lasting.after_step(jobs[rank].monitor, 2, names_of);
    REQUIRE(found.size() == (rank == 1 ? 1 : 0));
    for (const Finding& each : found)
      CHECK(std::get<Notice>(each).values.at("parameters") == Json("a, b, c and 1 more"));
  }
}

}  // namespace
}  // namespace byzccl::health::inspections_test
