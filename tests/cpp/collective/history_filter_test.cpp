// SPDX-License-Identifier: MIT
// The history filter in collectives (docs/rules.md, section 11).

#include <algorithm>
#include <atomic>
#include <byzccl/byzccl.hpp>
#include <cmath>
#include <cstring>
#include <limits>
#include <memory>
#include <random>
#include <string>
#include <utility>
#include <vector>

#include "support/catch.hpp"
#include "support/ranks.hpp"
#include "support/scripted_transport.hpp"

namespace byzccl::history_filter_test {
namespace {

using test::expect;
using Ranks = std::vector<int>;
using Floats = std::vector<float>;

constexpr int kWidth = 1024;  // A sketch of so few columns is exact.
constexpr int kSteps = 8;
constexpr int kBad = 1;
constexpr const char* kRecipe = "arc+nnm+geometric_median(f=1)";

/// Sums of these small integers are exact. The bad voter's bias is no outlier in a single step.
Floats gradient_of(int voter, int step) {
  std::mt19937 random(100 * step + voter);
  Floats x(kWidth, 4);
  if (voter == kBad) return x;
  for (float& value : x) value = static_cast<float>(random() % 7) - 3;
  return x;
}

Report reduce(Communicator& communicator, Floats& x, const Rule& rule, const Ballot& ballot) {
  return communicator.all_reduce(x.data(), std::ssize(x), DType::kFloat32, rule, nullptr, ballot)
      .report();
}

/// Checks that every step gives the local result, and that the bad voter is out in the end.
void train(const Rule& rule, const CommunicatorOptions& options, const std::vector<Vote>& votes,
           bool enforce = true) {
  const int together = options.parts * options.ranks_per_voter;
  const auto n = static_cast<int>(votes.size());
  test::run(n * together, options, [&](Communicator& communicator) {
    const int voter = communicator.rank() / together;
    const auto own_part = [&](const Floats& x) {
      const std::ptrdiff_t size = kWidth / options.parts;
      const auto begin = x.begin() + communicator.rank() % options.parts * size;
      return Floats(begin, begin + size);
    };
    const Ballot ballot{
        .vote = votes[voter], .enforce = enforce, .history = std::make_shared<HistoryFilter>()};
    HistoryFilter local;
    Report report;
    for (int step = 0; step < kSteps; ++step) {
      std::vector<Floats> all(n);
      std::vector<const void*> rows(n);
      for (int i = 0; i < n; ++i) rows[i] = (all[i] = gradient_of(i, step)).data();
      Floats out(kWidth);
      const Caller caller{.step = step, .votes = votes};
      const Report expected =
          aggregate_with_history(rows, kWidth, DType::kFloat32, rule, local, out.data(), caller);
      if (!enforce) aggregate(rows, kWidth, DType::kFloat32, Rule(), out.data(), caller);
      Floats x = own_part(all[voter]);
      report = reduce(communicator, x, rule, ballot);
      // The sum of `sketched` rounds each term, whereas the other algorithms have the local bits.
      const float rounding = options.algorithm == Algorithm::kSketched ? 2e-6F : 0;
      const auto matches = [&](float a, float b) { return std::abs(a - b) <= rounding; };
      expect(std::ranges::equal(x, own_part(out), matches) && report.filtered == expected.filtered,
             concat("step ", step));
    }
    expect(report.filtered == Ranks{kBad}, "the bad voter is not left out");
  });
}

/// A group of four in which the bad rank fills its record with `claim`.
test::Transports with_false_records(double claim) {
  constexpr std::size_t kRecordBytes = (4 + 10 * 4 + 6) * sizeof(double);
  return test::scripted_group(4, [=](int rank) -> test::Script {
    if (rank != kBad) return {};
    return {.before_send = [=](test::Message& message) {
      if (!message.holds(Content::kHeld) || message.size() != kRecordBytes) return;
      for (std::size_t at = 0; at < kRecordBytes; at += sizeof claim)
        std::memcpy(&message.source[at], &claim, sizeof claim);
    }};
  });
}

}  // namespace

TEST_CASE("Behind a history filter, collectives give the local result and pass every audit") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const std::string rule =
      GENERATE(as<std::string>{}, kRecipe, "krum(f=1)", "mda(f=1)", "bulyan(f=1)",
               "trimmed_mean(f=1)", "bucketing(s=2)+geometric_median(f=1)");
  CAPTURE(to_text(algorithm), rule);
  CHECK_NOTHROW(train(Rule::parse(rule),
                      {.algorithm = algorithm, .integrity = Integrity::kAudited, .audit_rate = 1},
                      std::vector<Vote>(7)));
}

TEST_CASE("Where sketches are exact, the filter under sketched gives the local result") {
  const std::string rule = GENERATE(as<std::string>{}, kRecipe, "krum(f=1)", "mda(f=1)",
                                    "clipped_mean(f=1)", "bucketing(s=2)+geometric_median(f=1)");
  CAPTURE(rule);
  CHECK_NOTHROW(
      train(Rule::parse(rule), {.algorithm = Algorithm::kSketched}, std::vector<Vote>(7)));
}

TEST_CASE("Outliers of all ranks are reported above the ceiling, and accepted below it") {
  const Threat threat = GENERATE(Threat::kFaults, Threat::kAttackers);
  const bool is_raised = GENERATE(false, true);
  CAPTURE(to_text(threat), is_raised);
  const Setting setting = setting_against(threat, {.ranks = 4});
  const auto body = [&](Communicator& communicator) {
    Ballot ballot = setting.make_ballot();
    ballot.budget = std::make_shared<StepBudget>();
    if (is_raised) ballot.ceiling = 1e6;
    Report report;
    for (int step = 0; step < 18; ++step) {
      const Ranks rare = step % 6 == 5 ? Ranks{step / 6} : Ranks{};
      Floats x = gradient_of(10 + communicator.rank(), step);
      for (float& value : x) value *= rare == Ranks{communicator.rank()} ? 1e4F : 1;
      ballot.budget->begin_step();
      report = reduce(communicator, x, setting.rule, ballot);
      expect(report.above_ceiling == (is_raised ? Ranks{} : rare), concat("step ", step));
    }
    expect(report.flagged.empty() == is_raised, "whether the third outlier is altered");

    Floats x(4);
    const auto error_with = [&](double ceiling) {
      ballot.ceiling = ceiling;
      return test::message_of<Error>([&] { reduce(communicator, x, setting.rule, ballot); });
    };
    expect(error_with(std::nan("")).starts_with("ceiling must be from 10"), "NaN has passed");
    expect(error_with(100 + communicator.rank()).find("ceiling: 100") != std::string::npos,
           "different ceilings have passed");
  };
  CHECK_NOTHROW(test::run(4, setting.options, body));
}

TEST_CASE("One filter for tensors of several sizes causes one warning") {
  const bool is_shared = GENERATE(false, true);
  Setting setting = setting_against(Threat::kAttackers, {.ranks = 4});
  std::atomic<int> warnings = 0;
  setting.options.warn = [&](const std::string& text) {
    if (text.starts_with("[filter-shared]")) ++warnings;
  };
  test::run(4, setting.options, [&](Communicator& communicator) {
    const Ballot ballot = setting.make_ballot();
    for (int call = 0; call < 24; ++call) {
      Floats x = gradient_of(10 + communicator.rank(), call);
      const int layers = is_shared ? call % 3 : call / 8;  // A program may unfreeze layers.
      x.resize(kWidth / 2 + 8 * layers);
      reduce(communicator, x, setting.rule, ballot);
    }
  });
  CHECK(warnings == (is_shared ? 1 : 0));
}

TEST_CASE("The history filter works with parts, voters, weights, absent ranks and no enforcement") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  const Integrity strongest =
      algorithm == Algorithm::kSketched ? Integrity::kChecked : Integrity::kAudited;
  const Integrity integrity = GENERATE_COPY(Integrity::kNone, strongest);
  CAPTURE(to_text(algorithm), to_text(integrity));
  const CommunicatorOptions options{
      .algorithm = algorithm, .integrity = integrity, .audit_rate = 1};
  CommunicatorOptions parts = options;
  CommunicatorOptions voters = options;
  parts.parts = voters.ranks_per_voter = 2;
  const Rule rule = Rule::parse(kRecipe);
  CHECK_NOTHROW(train(rule, parts, std::vector<Vote>(4)));
  CHECK_NOTHROW(train(rule, voters, std::vector<Vote>(4)));
  CHECK_NOTHROW(train(rule, options, {{false}, {true, 2}, {true, 1}, {true, 2}, {true, 4}}));
  CHECK_NOTHROW(train(rule, options, std::vector<Vote>(4), false));
}

TEST_CASE("A vector is clipped toward the weighted centre, and the audits accept that") {
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  const auto body = [](Communicator& communicator) {
    const int rank = communicator.rank();
    const Ballot ballot{.vote = {true, rank == 2 ? 2 : 1},
                        .history = std::make_shared<HistoryFilter>()};
    const auto step = [&](const Floats& values) {
      Floats x(8, values[rank]);
      const Report report = reduce(communicator, x, Rule::parse(kRecipe), ballot);
      return std::pair(x.back(), report);
    };
    for (int i = 0; i < 60; ++i) step({0, 0, 0, 0});  // The limit falls to 2.
    // The reaches are 4, 49, 4 and 1, and the centre is 5 / 4.
    const auto [result, report] = step({0, 8, 2, 1});
    const double expected = 1.25 + std::sqrt(2 * 4.0 / 49) * (8 - 1.25) / 5;
    expect(std::abs(result - expected) < 1e-6, concat("the result is ", result));
    expect(report.flagged == Ranks{kBad} && report.filtered.empty() && report.filter_limit == 2,
           "the report");
  };
  CHECK_NOTHROW(test::run(
      4, {.algorithm = algorithm, .integrity = Integrity::kAudited, .audit_rate = 1}, body));
}

TEST_CASE("A tiny or a changing weight does not let a voter undo its history") {
  const double low = GENERATE(1e-4, 1.0);
  HistoryFilter history(0);
  Report report;
  for (int step = 0; step < 60; ++step) {
    const bool undoes = step % 2 == 1;
    std::vector<Floats> all(4);
    std::vector<const void*> rows(4);
    for (int i = 0; i < 4; ++i) rows[i] = (all[i] = gradient_of(i, step)).data();
    std::ranges::fill(all[kBad], static_cast<float>(undoes ? -3.3 / std::sqrt(low) : 3.3));
    std::vector<Vote> votes(4, {true, 1});
    votes[kBad].weight = undoes ? low : 2;
    Floats out(kWidth);
    report = aggregate_with_history(rows, kWidth, DType::kFloat32, Rule::parse(kRecipe), history,
                                    out.data(), {.votes = votes});
    if (!report.filtered.empty()) break;
  }
  CHECK(report.filtered == Ranks{kBad});
}

TEST_CASE("A false record cannot hide a bias in a ring, nor let an outlier pass among owners") {
  const double claim = GENERATE(0.0, -1e300, 1e300, std::numeric_limits<double>::quiet_NaN());
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing);
  CAPTURE(claim, to_text(algorithm));
  const auto body = [&](Communicator& communicator) {
    const Ballot ballot{.history = std::make_shared<HistoryFilter>()};
    const Rule rule = Rule::parse(kRecipe);
    Report report;
    for (int step = 0; step < kSteps; ++step) {
      Floats x = gradient_of(communicator.rank(), step);
      report = reduce(communicator, x, rule, ballot);
    }
    // An owner can make the data look skewed, and the rule then runs on all vectors.
    const bool looks_skewed = algorithm == Algorithm::kSharded && claim > 0;
    expect(report.filtered == (looks_skewed ? Ranks{} : Ranks{kBad}), "who is left out");
    expect(report.filter_stood_aside == looks_skewed, "whether the filter says so");
    Floats x = gradient_of(communicator.rank(), kSteps);
    if (communicator.rank() == kBad) std::ranges::fill(x, 1e6F);
    reduce(communicator, x, rule, ballot);
    expect(std::ranges::max(x) < 4, "the outlier has passed");
    HistoryFilter().load(ballot.history->state());
  };
  CHECK_NOTHROW(test::run(with_false_records(claim), {.algorithm = algorithm}, body));
}

}  // namespace byzccl::history_filter_test
