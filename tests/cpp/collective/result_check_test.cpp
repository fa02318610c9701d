// SPDX-License-Identifier: MIT
// Ballot::checks_result on the host. damaged_link_test.cpp damages each message in turn.

#include <algorithm>
#include <byzccl/rules/sum_test.hpp>
#include <cmath>
#include <cstring>
#include <functional>
#include <limits>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/checked_steps.hpp"
#include "support/sanitizers.hpp"
#include "support/scripted_transport.hpp"
#include "support/simulation.hpp"
#include "support/stack.hpp"

namespace byzccl::result_check_test {
namespace {

using enum ResultFinding;
using test::Bytes;
using test::CheckedJob;
using test::Message;

constexpr double kNaN = std::numeric_limits<double>::quiet_NaN();

struct Step {
  std::vector<Bytes> results;
  Report report;  ///< that of rank 0
};

/// Changes a rank's gradient and ballot.
using Prepare = std::function<void(int rank, Bytes& x, Ballot& ballot)>;

/// Runs one step in which rank 1 has the `link`, and requires one finding on all ranks.
Step reduce(const CheckedJob& job, const Prepare& prepare, const test::Script& link = {}) {
  const test::Simulation simulation(1);
  std::vector<Bytes> results(job.ranks);
  std::vector<Report> reports(job.ranks);
  const Bytes previous = job.gradient(0, 9);
  const auto script_of = [&](int rank) { return rank == 1 ? link : test::Script{}; };
  test::run(test::scripted_group(job.ranks, script_of), job.options, [&](Communicator& group) {
    const int rank = group.rank();
    Bytes x = job.gradient(rank, 0);
    Ballot ballot = job.make_ballot();
    if (prepare) prepare(rank, x, ballot);
    reports[rank] = job.start(group, x, ballot, previous.data()).report();
    const auto result = job.result_in(x, rank);
    results[rank].assign(result.begin(), result.end());
  });
  REQUIRE(std::ranges::all_of(reports, [&](const Report& each) {
    return each.check.finding == reports[0].check.finding &&
           each.check.discarded == reports[0].check.discarded;
  }));
  return {results, reports[0]};
}

void check_unchanged(const CheckedJob& job, ResultFinding expected, const Prepare& prepare) {
  const Step checked = reduce(job, prepare);
  const Step plain = reduce(job, [&](int rank, Bytes& x, Ballot& ballot) {
    if (prepare) prepare(rank, x, ballot);
    ballot.checks_result = false;
  });
  CHECK(checked.report.check.finding == expected);
  CHECK(plain.report.check.finding == kNotChecked);
  CHECK((checked.results == plain.results));
}

/// The ranks below `end` have this value in every element.
Prepare constant(const CheckedJob& job, double value, int end) {
  return [=](int rank, Bytes& x, Ballot&) {
    if (rank < end) x = test::constant_vector(value, job.d, job.dtype);
  };
}

/// Adds `error` to one element of the message with this number among those of that content.
test::Script adding(float error, Content content, int number = 0) {
  return {[=, seen = 0](Message& m) mutable {
    if (m.holds(content) && m.size() > 0 && seen++ == number) m.write(m.read<float>() + error);
  }};
}

}  // namespace

TEST_CASE("the check leaves the bits of a right result alone") {
  const std::string path =
      GENERATE("sketched", "sketched, planned", "sketched, scatters", "sketched, voters",
               "sketched, parts", "ring", "sharded", "sharded, voters", "ring, parts");
  CheckedJob job(path);
  const ResultFinding right = job.is_sketched ? kCorrect : kIdentical;
  for (const DType dtype : test::kEveryDType) {
    job.dtype = dtype;
    CAPTURE(path, to_text(dtype));
    check_unchanged(job, right, nullptr);
    for (const double all : {0.0, 1e-7, 1e-22, 1e-39, 1e-170}) {
      check_unchanged(job, right, constant(job, all, job.ranks));
    }
    for (const double one : {3e4, kNaN}) check_unchanged(job, right, constant(job, one, 1));
    check_unchanged(job, job.is_sketched ? kNotFinite : right, constant(job, kNaN, job.ranks));
    check_unchanged(job, right, [&](int rank, Bytes&, Ballot& ballot) {
      ballot.vote.weight = rank / job.options.parts + (job.is_sketched ? 0 : 1);
    });
    check_unchanged(job, right, [](int, Bytes&, Ballot& ballot) { ballot.enforce = false; });
  }
}

TEST_CASE("the check accepts the weighted sum of any rule, and of tiny buckets") {
  const std::string path = GENERATE("sketched", "sketched, voters");
  CheckedJob job(path, 5);
  for (const char* rule : {"mean", "krum(f=1)", "centered_clipping(tau=3)", "clip(tau=1)+mean",
                           "bucketing(s=2)+geometric_median", "arc+nnm+mda(f=1)"}) {
    for (const int d : {1, 5, 7001}) {
      CAPTURE(path, rule, d);
      job.rule = Rule::parse(rule);
      job.d = d;
      check_unchanged(job, kCorrect, nullptr);
    }
  }
}

TEST_CASE("a sum that overflows float16 by rounding stays infinite for the loss scaler") {
  CheckedJob job("sketched", 10);
  job.dtype = DType::kFloat16;
  check_unchanged(job, kNotFinite, constant(job, 65504, job.ranks));
}

TEST_CASE("bfloat16 over 256 ranks is within the limit, even if every addition loses its term") {
  CheckedJob job("sketched", test::kInstrumented ? 32 : 256);
  job.dtype = DType::kBFloat16;
  job.d = 767;
  job.rule = Rule();
  const Prepare swamped = [&](int rank, Bytes& x, Ballot&) {
    x = test::constant_vector(rank == 0 ? 1 : 0x1p-8, job.d, job.dtype);
  };
  for (const Prepare& prepare : {Prepare(), swamped}) {
    const CheckedResult check = reduce(job, prepare).report.check;
    CHECK(check.finding == kCorrect);
    CHECK((check.error > 0 && check.error < check.limit / 2));
  }
}

TEST_CASE("a small error is kept and a large one is discarded, unless the rule only observes") {
  const std::string path =
      GENERATE("sketched", "sketched, scatters", "sketched, voters", "sketched, parts");
  const int voters = GENERATE(2, 3);
  CAPTURE(path, voters);
  const CheckedJob job(path, voters);
  const int across = job.options.ranks_per_voter - 1;  // The first message stays in the voter.
  const Step small = reduce(job, nullptr, adding(0.5, Content::kOwn, across));
  CHECK((small.report.check.finding == kWrong && !small.report.check.discarded));
  CHECK(std::abs(small.report.check.error - 0.5) < 1e-3);
  for (const float error : {1e3F, 1e30F, std::nanf("")}) {
    const test::Script link = adding(error, Content::kOwn, across);
    const Step large = reduce(job, nullptr, link);
    CHECK((large.report.check.finding == kHarmful && large.report.check.discarded));
    CHECK(std::ranges::all_of(large.results, test::is_all_zero));
    const Step seen = reduce(job, [](int, Bytes&, Ballot& each) { each.enforce = false; }, link);
    CHECK((seen.report.check.finding == kHarmful && !seen.report.check.discarded));
    CHECK(std::ranges::none_of(seen.results, test::is_all_zero));
  }
}

TEST_CASE("the rank whose result differs in its last bits is identified") {
  const Step step = reduce(CheckedJob("sketched"), nullptr, adding(3e-7F, Content::kCombined, 1));
  CHECK(step.report.check.reason() == "rank 2 got a different result than the other ranks");
  CHECK(std::ranges::all_of(step.results, test::is_all_zero));
}

TEST_CASE("a result that is read as it arrives is compared in every byte") {
  CheckedJob job("sharded");
  job.rule = Rule::parse(GENERATE("mda(f=1)", "median"));
  job.d = 150'001;  // Neither the shards nor their messages end where a block of the digest does.
  job.options.chunk_bytes = 140'000;
  check_unchanged(job, kIdentical, nullptr);
  const int number = GENERATE(0, 2);  // to one peer, the first message of the shard and the last
  const double place = GENERATE(0.0, 0.6, 1.0);
  const test::Script link{[=, seen = 0](Message& m) mutable {
    if (!m.holds(Content::kCombined) || seen++ != number) return;
    m.flip(static_cast<std::size_t>(place * static_cast<double>(m.size() - 1)));
  }};
  CHECK(reduce(job, nullptr, link).report.check.finding == kResultsDiffer);
}

TEST_CASE("huge errors that cancel in the sketch are harmful") {
  const rules::SumEvidence evidence{{},          /*terms=*/1,   /*limit=*/1e-6,
                                    /*range=*/0, /*squares=*/9, /*altered=*/0};
  CHECK(rules::judge_sum(evidence).finding == kHarmful);
}

TEST_CASE("a result that is not finite is discarded only on request") {
  const std::string path = GENERATE("sketched", "sketched, scatters", "ring", "sharded, scatters");
  CheckedJob job(path);
  job.options.integrity = GENERATE(Integrity::kNone, Integrity::kChecked);
  for (const int bad : {1, 2}) {
    CAPTURE(path, to_text(job.options.integrity), bad);
    const Step step = reduce(job, [&](int rank, Bytes& x, Ballot& ballot) {
      constant(job, kNaN, bad)(rank, x, ballot);
      ballot.discards_non_finite = true;
    });
    CHECK(!step.report.check.is_wrong());
    CHECK(step.report.check.discarded == (bad == 2));
    CHECK(std::ranges::all_of(step.results, test::is_all_zero) == (bad == 2));
    CHECK(!reduce(job, constant(job, kNaN, bad)).report.check.discarded);
  }
}

TEST_CASE("of two ranks, one that is not finite is excluded") {
  const CheckedJob two("sketched", 2);
  const Step mean = reduce(two, [](int, Bytes&, Ballot& ballot) { ballot.widens = false; });
  CHECK((reduce(two, nullptr).results == mean.results));
  const Step step = reduce(two, constant(two, kNaN, 1));
  CHECK((step.results == std::vector(2, two.gradient(1, 0))));
  CHECK(step.report.broken == std::vector{0});
  CHECK((step.report.rule == "mean" && step.report.check.finding == kCorrect));

  const Step of_three = reduce(CheckedJob("sketched"), [&](int rank, Bytes& x, Ballot& ballot) {
    constant(two, kNaN, 1)(rank, x, ballot);
    ballot.ignored = {2};
  });
  CHECK((of_three.results[0] == step.results[0]));

  const Step scaled = reduce(two, [&](int rank, Bytes& x, Ballot&) {
    x = test::constant_vector(rank == 0 ? kNaN : 3e4, two.d, two.dtype);
  });
  CHECK(scaled.report.check.finding == kNotFinite);
}

TEST_CASE("ranks that disagree on the check get an error") {
  const auto differ = [](int rank, Bytes&, Ballot& ballot) { ballot.checks_result = rank != 1; };
  CHECK_THROWS_AS(reduce(CheckedJob("sketched"), differ), MismatchError);
}

}  // namespace byzccl::result_check_test
