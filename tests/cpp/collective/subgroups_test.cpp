// SPDX-License-Identifier: MIT
// Tests subgroups with threads as ranks: one sum, one verdict and one error on all ranks, and the
// peers that a rank communicates with.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/threat.hpp>
#include <cmath>
#include <cstdlib>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::subgroups_test {
namespace {

using test::expect;

struct SmallSubgroups {
  explicit SmallSubgroups(const char* voters = "4") { setenv("BYZCCL_SUBGROUP_VOTERS", voters, 1); }
  ~SmallSubgroups() { unsetenv("BYZCCL_SUBGROUP_VOTERS"); }
  SmallSubgroups(const SmallSubgroups&) = delete;
  SmallSubgroups& operator=(const SmallSubgroups&) = delete;
};

bool share_row_or_column(const SubgroupLayout& layout, int a, int b) {
  return layout.subgroup_of(a) == layout.subgroup_of(b) ||
         layout.first_in_row(a) == layout.first_in_row(b);
}

/// The vector of voter v is the v-th unit vector, so the result shows the weight of each voter.
struct Job {
  int voters = 11;
  int parts = 1;
  int ranks_per_voter = 1;
  std::function<void(int voter, Ballot& ballot, std::vector<float>& x)> prepare = {};
  std::function<void(test::Message&)> before_send = {};

  struct Outcome {
    std::vector<float> x;
    Report report;
    std::string error;
  };

  std::vector<Outcome> run() const {
    const int members = parts * ranks_per_voter;
    const int ranks = voters * members;
    Setting setting = setting_against(Threat::kFaults, {.ranks = voters, .ranks_per_voter = 1});
    setting.options.parts = parts;
    setting.options.ranks_per_voter = ranks_per_voter;

    const SubgroupLayout layout = subgroups_of(setting.options, ranks);
    const test::Script script{[&](test::Message& m) {
      expect(share_row_or_column(layout, m.from / members, m.peer / members), "a connected peer");
      if (before_send) before_send(m);
    }};
    std::vector<Outcome> all(ranks);
    test::run(
        test::scripted_group(ranks, [&](int) { return test::Script(script); }), setting.options,
        [&](Communicator& communicator) {
          auto& [x, report, error] = all[communicator.rank()];
          x.resize(voters);
          x[communicator.rank() / members] = 1;
          Ballot ballot = setting.make_ballot();
          ballot.checks_result = true;
          if (prepare) prepare(communicator.rank() / members, ballot, x);
          try {
            report = communicator.all_reduce(x.data(), std::ssize(x), setting.rule, nullptr, ballot)
                         .report();
          } catch (const Error& thrown) {
            error = thrown.what();
            communicator.all_reduce(x.data(), 1, setting.rule, nullptr, setting.make_ballot())
                .wait();
          }
        },
        std::chrono::seconds(900));
    return all;
  }

  void check_mean(const std::function<double(int voter)>& weight_of) const {
    double total = 0;
    for (int voter = 0; voter < voters; ++voter) total += weight_of(voter);
    const std::vector<Outcome> all = run();
    for (const Outcome& each : all) {
      REQUIRE(each.error.empty());
      CHECK(each.x == all.front().x);
      CHECK(each.report.check.finding == ResultFinding::kCorrect);
      CHECK_FALSE(each.report.failed);
      CHECK(std::ssize(each.report.waits) == std::int64_t{each.report.n} * parts * ranks_per_voter);
    }
    for (int voter = 0; voter < voters; ++voter) {
      CHECK(std::abs(static_cast<double>(all.front().x[voter]) - weight_of(voter) / total) < 1e-7);
    }
  }
};

std::vector<Job> layouts() { return {{11}, {7, 2}, {7, 1, 2}}; }

}  // namespace

TEST_CASE("a subgroup has at most 64 voters, and the ring needs no further connection") {
  CHECK(count_subgroups(256) == 1);
  for (const int voters : {257, 321, 512, 2056, 16'383, 16'384}) {
    const SubgroupLayout layout{voters, count_subgroups(voters)};
    CHECK(layout.size_of(0) <= 64);
    CHECK(layout.rows() >= 51);
    const std::vector<int> ring = layout.ring_order();
    REQUIRE(std::ssize(ring) == voters);
    CHECK(std::ssize(std::set(ring.begin(), ring.end())) == voters);
    int connected = 0;
    for (int i = 0; i < voters; ++i)
      connected += share_row_or_column(layout, ring[i], ring[(i + 1) % voters]);
    CHECK(connected == voters);
  }
  const SmallSubgroups invalid("2");
  CHECK_THROWS_AS(count_subgroups(12), InvalidArgument);
}

TEST_CASE("uneven subgroups give the mean of the voters that participate") {
  const SmallSubgroups small;
  for (Job job : layouts()) {
    CAPTURE(job.parts, job.ranks_per_voter);
    job.check_mean([](int) { return 1; });

    job.prepare = [](int voter, Ballot& ballot, auto&) { ballot.vote.weight = 20 + voter; };
    job.check_mean([](int voter) { return 20 + voter; });

    job.prepare = [](int voter, Ballot& ballot, auto&) {
      ballot.vote.weight = voter == 4 ? 1e9 : 5;
    };
    job.check_mean([](int voter) { return voter == 4 ? kWeightCap : 1; });

    const int subgroups = count_subgroups(job.voters);
    job.prepare = [=](int voter, Ballot& ballot, auto& x) {
      ballot.ignored = {6};
      ballot.vote.participates = voter % subgroups != 1;
      if (voter == 6 || !ballot.vote.participates) x[0] = NAN;
    };
    job.check_mean([=](int voter) { return voter != 6 && voter % subgroups != 1; });
  }
}

TEST_CASE("each subgroup tolerates its own f, and more fail the step on all ranks") {
  const SmallSubgroups small;
  Job job{.prepare = [](int voter, Ballot&, auto& x) { x[voter] = voter / 3 == 1 ? 1e6F : 1; }};
  for (const auto& [x, report, error] : job.run()) {
    CHECK(report.flagged == std::vector{1});
    CHECK(std::ranges::max(x) < 0.2F);
  }
  job.prepare = [](int voter, Ballot&, auto& x) { x[voter] = voter == 1 || voter == 4 ? NAN : 1; };
  for (const auto& [x, report, error] : job.run()) {
    CHECK(report.check.finding == ResultFinding::kNotFinite);
    CHECK(std::isnan(x[0]));
  }
}

TEST_CASE("all subgroups discard the result if the ranks of one have decided differently") {
  const SmallSubgroups small;
  for (Job job : layouts()) {
    job.before_send = [](test::Message& m) {
      if (m.from == 2 && m.holds(Content::kSketch)) m.write(0.25F);
    };
    for (const auto& [x, report, error] : job.run()) {
      CHECK(report.check.finding == ResultFinding::kDecisionsDiffer);
      CHECK(x == std::vector<float>(job.voters));
    }
  }
}

TEST_CASE("a mistake in one subgroup is an error in all, and the communicator stays usable") {
  const SmallSubgroups small;
  for (Job job : layouts()) {
    const auto check_error = [&](const char* text, decltype(Job::prepare) mistake) {
      job.prepare = std::move(mistake);
      for (const Job::Outcome& each : job.run()) {
        CAPTURE(text, each.error);
        CHECK(each.error.find(text) != std::string::npos);
      }
    };
    const int subgroups = count_subgroups(job.voters);
    check_error("count", [](int voter, Ballot&, auto& x) { x.resize(voter == 6 ? 20 : 21); });
    check_error("count", [=](int voter, Ballot&, auto& x) { x.resize(20 + voter % subgroups); });
    check_error("have a weight", [](int voter, Ballot& ballot, auto&) {
      if (voter == 5) ballot.vote.weight = 1;
    });
    check_error("have a weight", [=](int voter, Ballot& ballot, auto&) {
      if (voter % subgroups == 1) ballot.vote.weight = 1;
    });
    check_error("no vector", [](int, Ballot& ballot, auto&) { ballot.vote.weight = 0; });
    check_error("256 voters", [](int, Ballot& ballot, auto&) { ballot.lowers_f = false; });
    check_error("256 voters", [](int, Ballot& ballot, auto&) { ballot.exact = true; });
  }
}

TEST_CASE("a rank's sketches do not grow with the job") {
  const SmallSubgroups small;
  for (const int voters : {8, 24}) {
    std::vector<int> sketches(voters);
    const auto count = [&](test::Message& m) { sketches[m.from] += m.holds(Content::kSketch); };
    Job{.voters = voters, .before_send = count}.check_mean([](int) { return 1; });
    CHECK(sketches == std::vector(voters, 3));
  }
}

TEST_CASE("257 and 512 ranks get their mean from subgroups of the default size", "[.512]") {
  for (const int voters : {257, 512}) Job{voters}.check_mean([](int) { return 1; });
}

}  // namespace byzccl::subgroups_test
