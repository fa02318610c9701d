// SPDX-License-Identifier: MIT
// The sources that judge gradients. suspicion_test.cpp has the criteria for a suspect.

#include <limits>
#include <stdexcept>

#include "csrc/health/suspects/ceiling_breaches.hpp"
#include "csrc/health/suspects/outliers.hpp"
#include "csrc/health/suspects/reasons.hpp"
#include "csrc/health/suspects/rule_traits.hpp"
#include "csrc/health/suspects/wrong_sums.hpp"
#include "support/catch.hpp"
#include "tests/cpp/health/support.hpp"

namespace byzccl::health::suspects_test {
namespace {

using Policy = WatchOptions::Policy;
using Codes = std::vector<std::string>;
using testing::Factors;

constexpr int kSize = 5;
constexpr float kNan = std::numeric_limits<float>::quiet_NaN();

Report report_of(std::int64_t step, const Factors& factors) {
  return testing::report_on(testing::gradients_of(kSize, step, factors), "guarded_mean(f=1)");
}

struct Watched : testing::Job {
  explicit Watched(const WatchOptions& options = {}, int own = 0,
                   std::shared_ptr<Store> store = std::make_shared<testing::MemoryStore>())
      : Job(kSize, {}, own),
        outliers({.voters = voters_of(monitor.ranks()),
                  .store = std::move(store),
                  .ignored = [this] { return ask_ignored(); },
                  .ignore = [this](const std::set<int>& rows) { ignored = rows; },
                  .patience = {}},
                 options) {}

  std::set<int> ask_ignored() const {
    if (on_question) on_question();
    return ignored;
  }
  void train(int steps, const Factors& factors = {}, const ReductionDetails& details = {}) {
    for (int i = 0; i < steps; ++i) {
      const std::int64_t step = outliers.suspicion().next_step();
      Report report = report_of(fixed_batch.value_or(step), factors);
      report.rule = rule.value_or(report.rule);
      outliers.after_step(monitor, {step, {&report}}, [&](std::size_t) { return details; });
    }
  }
  std::vector<int> thrown() {
    try {
      outliers.act(monitor);
    } catch (const SuspectError& error) {
      return error.suspects();
    }
    return {};
  }

  std::optional<std::int64_t> fixed_batch;
  std::optional<std::string> rule;  // The distances come from another, as with measure_every.
  std::set<int> ignored;
  std::function<void()> on_question;
  Outliers outliers;
};

TEST_CASE("the order test pauses while the batches are fixed, which no faulty rank can feign") {
  Watched job;
  job.fixed_batch = 1;
  for (int step = 0; step < 200; ++step) {
    job.train(1);
    REQUIRE(job.outliers.suspicion().suspects().empty());
  }
  job.fixed_batch.reset();
  job.train(300, {{1, 1.5F}, {3, 1.7F}});
  CHECK(job.outliers.suspicion().suspects() == std::set<int>{1, 3});
}

TEST_CASE("a healthy job has no suspect and no message") {
  Watched job({.policy = Policy::kThrow});
  job.train(60);
  CHECK(job.thrown().empty());
  CHECK(job.host.codes(Level::kInfo).empty());
  CHECK(job.outliers.suspects(job.monitor).empty());
  CHECK(job.outliers.records(job.monitor).size() == kSize);
}

TEST_CASE("a suspect is named once, is in the log, and recovers after a window of any length") {
  const testing::Folder folder;
  Watched job({.m = 100});
  job.monitor.open_log(folder / "log");
  job.train(3, {{2, 40}});
  job.train(99);
  CHECK(job.host.codes() == Codes{"outlier-gradient", "suspect-rank"});
  CHECK(job.host.warnings().back().seen.starts_with("rank 2 (node-2) is "));
  CHECK(job.host.warnings().back().seen.ends_with("than most, 3rd time in 100 steps"));
  CHECK(job.outliers.take_new_suspect().value().suspect_since == 2);
  CHECK_FALSE(job.outliers.take_new_suspect());
  CHECK(job.outliers.metrics().at("suspects") == 1);
  CHECK(job.outliers.repeat_entries(2).size() == 1);
  CHECK(job.outliers.repeat_entries(3).empty());
  job.train(1);
  CHECK(job.outliers.suspects(job.monitor).empty());
  const std::vector<Json> steps = testing::entries_of(folder / "log", "step");
  CHECK(steps.size() == 103);
  CHECK(steps.at(0).at("excluded") == Json::array({2}));
  CHECK(testing::entries_of(folder / "log", "suspect").at(0).at("job_rank") == 2);
  CHECK(testing::entries_of(folder / "log", "well").at(0).at("step") == 102);
}

TEST_CASE("the largest window neither overflows nor takes memory") {
  Watched job({.m = std::numeric_limits<std::int64_t>::max()});
  job.train(3, {{2, 1e4}});
  job.train(30);
  CHECK(job.outliers.suspects(job.monitor).at(0).recently == 3);
}

TEST_CASE("the policies ignore or throw, and a release lets the job go on") {
  Watched ignoring({.policy = Policy::kIgnore, .throws_on_excess = true});
  ignoring.train(1, {{3, kNan}});
  CHECK(ignoring.thrown().empty());
  CHECK(ignoring.ignored == std::set{3});
  ignoring.train(3, {{1, 0}});
  CHECK(ignoring.thrown() == std::vector{1, 3});
  CHECK(ignoring.thrown() == std::vector{1, 3});
  ignoring.outliers.release(1);
  CHECK(ignoring.thrown().empty());

  Watched throwing({.policy = Policy::kThrow});
  throwing.train(1, {{3, kNan}});
  CHECK(throwing.thrown() == std::vector{3});
  CHECK(throwing.thrown().empty());
}

TEST_CASE("only lasting, finite outliers are too many, and only for a rule that tolerates some") {
  const auto thrown_for = [](const std::vector<Factors>& spells, const char* rule) {
    Watched job({.throws_on_excess = true});
    job.rule = rule;
    for (const Factors& each : spells) job.train(10, each);
    CHECK(job.outliers.suspicion().suspects().contains(3));
    return job.thrown();
  };
  CHECK(thrown_for({{{1, 1000}}, {{3, 1000}}}, "guarded_mean(f=1)") == std::vector{1, 3});
  CHECK(thrown_for({{{1, 1000}}, {{3, 1000}}}, "median(f=1)") == std::vector{1, 3});
  for (const char* rule : {"mean", "trimmed_mean(f=0)"})
    CHECK(thrown_for({{{1, 1000}}, {{3, 1000}}}, rule).empty());
  const char* rule = "guarded_mean(f=1)";
  CHECK(thrown_for({{{1, 1000}}, {}, {}, {{3, 1000}}}, rule).empty());  // Rank 1 is well again.
  CHECK(thrown_for({{{1, kNan}}, {{3, kNan}}}, rule).empty());
  CHECK(thrown_for({{{1, kNan}, {3, kNan}}, {{1, kNan}, {3, kNan}}}, rule).empty());
  // All others have joined.
  CHECK(thrown_for({{{0, 0}, {2, 0}, {3, 0}, {4, 0}}, {{0, 0}, {1, 0}, {2, 0}, {4, 0}}}, rule)
            .empty());
}

TEST_CASE("an exception of the host in the deciding step does not hide an excess") {
  Watched job({.throws_on_excess = true});
  job.train(10, {{1, 1000}});
  job.train(9, {{3, 1000}});
  job.on_question = [&] {
    if (job.outliers.suspicion().next_step() == 20) throw std::range_error("interrupted");
  };
  CHECK_THROWS_AS(job.train(1, {{3, 1000}}), std::range_error);
  job.on_question = nullptr;
  job.outliers.count_lasting(job.monitor);
  CHECK(job.thrown() == std::vector{1, 3});
}

TEST_CASE("the host may reset the watch while it names a suspect") {
  Watched job;
  job.train(2, {{2, 40}});
  job.on_question = [&] {
    if (!job.outliers.suspicion().suspects().empty()) job.outliers.forget_steps();
  };
  job.train(1, {{2, 40}});
  CHECK(job.outliers.suspicion().next_step() == 0);
  CHECK(job.outliers.suspects(job.monitor).empty());
}

TEST_CASE("a rank tells the others where its gradient was not finite") {
  const auto store = std::make_shared<testing::MemoryStore>();
  Watched faulty({}, 3, store);
  Watched first({}, 0, store);
  faulty.train(1, {{3, kNan}}, {.not_finite = SelfReport{"fc.weight", 1, 2}});
  first.train(1, {{3, kNan}});
  CHECK(first.host.warnings().back().seen ==
        "rank 3 (node-3) sent a gradient that is not finite, first in fc.weight (bucket 1) of 2 "
        "parameters, 1st time in 20 steps");
}

TEST_CASE("a malformed self-report is empty, and a valid one cannot forge a line") {
  for (const char* text : {"", "{}", R"(["a", 1])", "[1, 1, 1]", R"(["a", 1.5, 1])",
                           R"(["a", null, true])", R"(["a", null, 99999999999])"}) {
    CHECK(SelfReport::parse(text) == SelfReport());
  }
  CHECK(SelfReport::parse(R"(["\u00e4\n\u202e b", null, 2])") ==
        SelfReport{"\xC3\xA4 ? b", std::nullopt, 2});
  const std::string long_name = "[\"" + std::string(400, 'a') + "\", 0, 1]";
  CHECK(SelfReport::parse(long_name).parameter.size() == 300);
}

TEST_CASE("voters of several ranks are described by their ranks and hosts") {
  const Ranks ranks{.job_ranks = {0, 1, 2, 3, 4, 6, 7, 8},
                    .own = 7,
                    .machine = [](int rank) { return Machine{concat("node-", rank / 3), "GPU-1"}; },
                    .per_row = 2,
                    .subgroups = 2};
  const Voters voters = voters_of(ranks, 0, [] { return std::vector{4, 5}; });
  CHECK(voters.kind == "voter");
  CHECK(voters.compared() == std::vector{1, 3});
  CHECK(voters.lost() == std::set{2});
  CHECK(voters.machine(0) == Machine{"ranks 0 to 1 on node-0"});
  CHECK(voters.machine(1) == Machine{"ranks 2 to 3 on node-0, node-1"});
  CHECK(voters.machine(2) == Machine{"ranks 4, 6 on node-1"});
  CHECK(name_of({.rank = 2, .host = "a", .kind = "voter", .member = 5, .job_rank = 6}) ==
        "rank 6 (a) of voter 2");
}

TEST_CASE("invalid options and reports of another size are refused") {
  const Rule rule = Rule::parse("krum(f=1)");
  CHECK_THROWS_AS(checked_options({.threshold = 0.5}, rule), InvalidArgument);
  CHECK_THROWS_AS(checked_options({.k = 21}, rule), InvalidArgument);
  CHECK_THROWS_AS(checked_options({.policy = Policy::kIgnore}, Rule()), InvalidArgument);
  CHECK(checked_options({.policy = Policy::kIgnore}, rule).throws_on_excess);
  CHECK_FALSE(checked_options({}, rule).throws_on_excess);
  const Report report = report_of(0, {});
  CHECK_THROWS_AS(Suspicion(kSize + 1, {}).observe(0, std::vector{&report}), InvalidArgument);
}

TEST_CASE("a rule can exclude f voters of each subgroup") {
  const Rule rule = Rule::parse("clipped_mean(f=1)");
  CHECK(can_exclude(rule, 2, {2}, 8, 1));
  CHECK_FALSE(can_exclude(rule, 1, {2}, 8, 1));
  CHECK(can_exclude(rule, 1, {2}, 8, 2));
  CHECK_FALSE(can_exclude(Rule(), 1, {}, 8, 1));
}

TEST_CASE("a wrong sum stops the job when it recurs, and a kept one outweighs a discarded one") {
  const testing::Job job;
  Report discarded;
  discarded.check = {.finding = ResultFinding::kHarmful, .discarded = true};
  Report kept;
  kept.check = {.finding = ResultFinding::kResultsDiffer, .differing_ranks = {2}};
  WrongSums sums;
  const auto first = std::get<WrongResult>(sums.after_step(job.monitor, {0, {&discarded}}).at(0));
  CHECK((first.is_contained && !first.stops && first.notice.code == "sum-discarded"));
  const auto second =
      std::get<WrongResult>(sums.after_step(job.monitor, {1, {&discarded, &kept}}).at(0));
  CHECK((!second.is_contained && second.stops && second.notice.code == "wrong-sum-kept"));
  CHECK(second.job_ranks == std::vector{2});
  WrongSums resumed;
  resumed.resume(sums.counters());
  CHECK(resumed.metrics() ==
        Metrics{{"wrong_sums", 3}, {"discarded_sums", 2}, {"wrong_collectives", 0}});
}

TEST_CASE("a job that discards most sums is told so, and reminded after 100 steps") {
  const testing::Job job;
  Report report;
  report.check = {.finding = ResultFinding::kNotFinite, .discarded = true};
  WrongSums sums;
  std::vector<int> told;
  for (int step = 0; step < 120; ++step) {
    const Findings findings = sums.after_step(job.monitor, {step, {&report}});
    if (std::get<Notice>(findings.back()).code == "not-learning") told.push_back(step);
  }
  CHECK(told == std::vector{10, 110});
}

TEST_CASE("a jump of the typical reach is a breach, except in the first steps") {
  CeilingBreaches breaches;
  const auto is_breach = [&](double reach, double widening = 1) {
    Report report = report_of(0, {});
    report.widening = widening;
    report.typical_step_reach = reach;
    report.ceiling_reach = 2.5e5 * reach;
    return !breaches.after_step({0, {&report}}).empty();
  };
  for (const double reach : {1e-9, 1.0, 1.0, 1.0, 1.0, 2e5, 1.0}) CHECK_FALSE(is_breach(reach));
  CHECK(is_breach(3e5));
  for (const double reach : {1e-12, 1e-12, 1.0}) CHECK_FALSE(is_breach(reach));
  CHECK_FALSE(is_breach(1, 1e8));  // A rare sample has passed.
  CHECK_FALSE(is_breach(1e9));
  breaches.resume();
  CHECK_FALSE(is_breach(1e20));
}

}  // namespace
}  // namespace byzccl::health::suspects_test
