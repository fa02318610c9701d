// SPDX-License-Identifier: MIT
// The step's budget of guarded_mean and clipped_mean (docs/rules.md, section 10).

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <cmath>
#include <functional>
#include <limits>
#include <memory>
#include <string>
#include <vector>

#include "support/catch.hpp"
#include "support/errors.hpp"
#include "support/ranks.hpp"
#include "support/reduced.hpp"

namespace byzccl::step_budget_test {
namespace {

using test::expect;
using Ranks = std::vector<int>;
using Floats = std::vector<float>;

constexpr int kRanks = 4;
constexpr int kWidth = 4 * kRanks;

/// The size of each rank's gradient in one bucket.
using Bucket = std::vector<float>;
using Step = std::vector<Bucket>;

/// The gradients of different ranks are orthogonal, so ranks of size 1 have a reach of 2.
Floats gradient_of(int rank, float size) {
  Floats x(kWidth);
  x[rank] = size;
  return x;
}

Bucket usual() { return {1, 1, 1, 1}; }
Bucket only(float size) { return {0, size, 0, 0}; }
Bucket with(float size) { return {1, size, 1, 1}; }

/// One rank that reduces each bucket by its own call, as FSDP does.
struct Trainer {
  Communicator& communicator;
  Rule rule;
  Ballot ballot = {.finds_zeros = true, .budget = std::make_shared<StepBudget>()};
  Report last = {};

  /// Returns the buckets in which rank 1 was altered, and checks that all others are the mean.
  Ranks step(const Step& buckets) {
    ballot.budget->begin_step();
    Ranks altered;
    for (int index = 0; index < std::ssize(buckets); ++index) {
      const Bucket& sizes = buckets[index];
      Floats x = gradient_of(communicator.rank(), sizes[communicator.rank()]);
      last = communicator.all_reduce(x.data(), kWidth, DType::kFloat32, rule, nullptr, ballot)
                 .report();
      if (!last.flagged.empty()) {
        expect(last.flagged == Ranks{1} && std::abs(x[1]) <= 1, "rank 1 is not limited");
        altered.push_back(index);
      } else if (!ballot.vote.weight) {
        expect(last.broken.empty() && x[1] == sizes[1] / kRanks, "the result is not the mean");
      }
    }
    return altered;
  }
};

/// Runs `body` with each rule, and with sketches as well as exact distances.
void train(const std::function<void(Trainer&)>& body) {
  for (const char* rule :
       {"guarded_mean(f=1)", "clipped_mean(f=1)", "clipped_mean(f=1,centered=1)"}) {
    for (const Algorithm algorithm : {Algorithm::kSharded, Algorithm::kSketched}) {
      CAPTURE(rule, to_text(algorithm));
      REQUIRE_NOTHROW(test::run(kRanks, {.algorithm = algorithm}, [&](Communicator& communicator) {
        Trainer trainer{communicator, Rule::parse(rule)};
        body(trainer);
      }));
    }
  }
}

}  // namespace

TEST_CASE("A bucket that one rank uses is the plain mean, also in the first step") {
  train([](Trainer& t) {
    for (int step = 0; step < 3; ++step) {
      expect(t.step({only(3), usual()}).empty(), concat("step ", step, " is altered"));
    }
    expect(t.step({only(3), only(1)}).empty(), "the step of a single loss is altered");
    expect(t.last.typical_step_reach == 2 && t.last.step_reach[1] == 10, "the report");
    const StepBudget::History history = t.ballot.budget->history();
    expect(history.typical_reach == std::vector<double>{2, 2, 2} && history.exceeded.empty(),
           "the history");
  });
}

TEST_CASE("An outlier is altered once it has spent the budget, and then has none for one step") {
  train([](Trainer& t) {
    t.step({usual(), usual()});  // The budget is 9 * 4 from now on.
    expect(t.step({only(4), only(4), only(4), usual()}) == Ranks{2}, "48 exceeds 36");
    expect(t.ballot.budget->history().exceeded == Ranks{1}, "rank 1 has exceeded it");
    expect(t.step({only(1), usual()}) == Ranks{0}, "it has a budget again too early");
    expect(t.step({only(1), usual()}).empty(), "it has no budget again");
  });
}

TEST_CASE("A loaded budget also holds when its first step is retried in a new group") {
  std::vector<std::shared_ptr<StepBudget>> budgets;
  for (int rank = 0; rank < kRanks; ++rank) {
    budgets.push_back(std::make_shared<StepBudget>());
    budgets.back()->load({{200}, {}});
  }
  for (const char* attempt : {"first", "second"}) {
    REQUIRE_NOTHROW(test::run(kRanks, {}, [&](Communicator& communicator) {
      const int rank = communicator.rank();
      Floats x = gradient_of(rank, with(30)[rank]);
      Pending pending = communicator.all_reduce(x.data(), kWidth, DType::kFloat32,
                                                Rule::parse("guarded_mean(f=1)"), nullptr,
                                                {.budget = budgets[rank]});
      expect(pending.report().flagged.empty(), concat("the ", attempt, " attempt has no history"));
    }));
  }
}

TEST_CASE("The budget does not return to a lasting outlier after a spike") {
  train([](Trainer& t) {
    for (int step = 0; step < 5; ++step) t.step({with(100)});  // The budget is 18.
    for (int step = 0; step < 3; ++step) {
      expect(t.step({{0.1F, 1, 0.1F, 0.1F}}) == Ranks{0}, concat("step ", step, " after it"));
    }
    t.step({usual()});
    expect(t.ballot.budget->history().exceeded.empty(), "a usual step returns no budget");
  });
}

TEST_CASE("A large fault is altered in the first step, and one that is not finite in any") {
  train([](Trainer& t) {
    expect(t.step({with(100), usual()}) == Ranks{0}, "the first step");
    t.step({usual(), usual()});
    const float nan = std::numeric_limits<float>::quiet_NaN();
    expect(t.step({only(nan), usual()}) == Ranks{0}, "NaN");
    expect(t.last.step_reach[1] == std::numeric_limits<double>::infinity(), "the report");
  });
}

TEST_CASE("The budget follows the median of the last five steps, and grows within a step") {
  train([](Trainer& t) {
    for (const float size : {9.0F, 1.0F, 1.0F, 100.0F, 1.0F, 1.0F}) t.step({Bucket(kRanks, size)});
    expect(t.ballot.budget->history().typical_reach == std::vector<double>{2, 2, 2e4, 2, 2},
           "five");
    expect(t.step({Bucket(kRanks, 10), only(20)}).empty(), "a step of larger gradients");
    expect(t.step({with(20)}) == Ranks{0}, "two large steps have raised the budget");
  });
}

TEST_CASE("A rank that alone has a loss is judged by the usual norm, not by the usual spread") {
  REQUIRE_NOTHROW(test::run(kRanks, {}, [](Communicator& communicator) {
    const int rank = communicator.rank();
    const Ballot ballot{.budget = std::make_shared<StepBudget>()};
    const auto is_altered = [&](float factor) {
      Floats x = gradient_of(rank, factor);
      x.back() = 100 * factor;  // All ranks agree on this part.
      ballot.budget->begin_step();
      const Rule rule = rule_against(Threat::kFaults, kRanks);
      return !communicator.all_reduce(x.data(), kWidth, DType::kFloat32, rule, nullptr, ballot)
                  .report()
                  .flagged.empty();
    };
    expect(!is_altered(1) && ballot.budget->history().squared_norm == 10001, "the first step");
    expect(!is_altered(rank == 1 ? 2 : 0), "twice the usual norm");
    expect(is_altered(rank == 1 ? 4 : 0), "four times the usual norm");
  }));
}

TEST_CASE("A rank with few samples may deviate more") {
  train([](Trainer& t) {
    const bool is_small = t.communicator.rank() == 1;
    t.ballot.vote.weight = is_small ? 1 : 100;
    expect(t.step({with(10)}).empty(), "a mean of 1 in 100 samples is 10 times as large");
    t.ballot.vote.weight = 100;
    expect(t.step({with(10)}) == Ranks{0}, "it is an outlier with equal weights");
  });
}

TEST_CASE("A voter in which few ranks participate may deviate more") {
  constexpr int kMembers = 4;
  const auto reduce = [](Communicator& communicator) {
    const int voter = communicator.rank() / kMembers;
    const Ballot ballot{.vote = {.participates = voter != 1 || communicator.rank() == kMembers},
                        .budget = std::make_shared<StepBudget>()};
    Floats x = gradient_of(voter, with(6)[voter]);
    Pending pending = communicator.all_reduce(x.data(), kWidth, DType::kFloat32,
                                              Rule::parse("guarded_mean(f=1)"), nullptr, ballot);
    expect(pending.report().flagged.empty(), "a quarter of its reach of 37 is within 18");
  };
  REQUIRE_NOTHROW(test::run(kRanks * kMembers, {.ranks_per_voter = kMembers}, reduce));
}

TEST_CASE("A loaded history decides as the saved one does") {
  train([](Trainer& t) {
    t.ballot.budget->load({{2}, {1}, 1});
    expect(t.ballot.budget->history() == StepBudget::History{{2}, {1}, 1}, "before a step");
    expect(t.step({only(1)}) == Ranks{0}, "rank 1 had exceeded the budget");
    t.ballot.budget->load({{200}, {}});
    expect(t.step({with(30)}).empty(), "the budget is 1,800");
  });
  StepBudget budget;
  CHECK_THROWS_AS(budget.load({{1, 1, 1, 1, 1, 1}, {}}), InvalidArgument);
  CHECK_THROWS_AS(budget.load({{-1}, {}}), InvalidArgument);
  CHECK_THROWS_AS(budget.load({{}, {kMaxVectors}}), InvalidArgument);
}

TEST_CASE("Exchanges that decide per bucket have a budget for each layout, single calls none") {
  const CommunicatorOptions options = GENERATE(
      CommunicatorOptions{.algorithm = Algorithm::kSketched}, CommunicatorOptions{.planned = true});
  REQUIRE_NOTHROW(test::run(kRanks, options, [](Communicator& communicator) {
    const Rule rule = Rule::parse("clipped_mean(f=1)");
    const auto reduce = [&](const Step& buckets, int width) {
      std::vector<Floats> x;
      x.reserve(buckets.size());
      Exchange exchange = communicator.begin(rule);
      for (const Bucket& sizes : buckets) {
        x.push_back(gradient_of(communicator.rank(), sizes[communicator.rank()]));
        exchange.add(x.back().data(), width, DType::kFloat32);
      }
      return exchange.finish().report();
    };
    reduce({usual(), Bucket(kRanks, 10)}, kWidth);
    const Report report = reduce({with(20), usual()}, kWidth);
    expect(report.flagged.empty() && report.buckets.size() == 2, "the second step");
    expect(report.buckets[0].d == kWidth && report.buckets[0].reach[1] == 401 &&
               report.buckets[0].norms[1] == 20 && report.buckets[1].norms[1] == 1,
           "its buckets");
    expect(reduce({with(20), usual()}, kRanks).flagged == Ranks{1}, "another layout");
    Floats x = gradient_of(communicator.rank(), with(20)[communicator.rank()]);
    const Report alone = communicator.all_reduce(x.data(), kWidth, DType::kFloat32, rule).report();
    expect(alone.flagged == Ranks{1} && alone.buckets.empty(), "a single call");
  }));
}

TEST_CASE("A budget widens to 16 times the peaks of two peers, unless the rank is too far ahead") {
  using Outliers = StepBudget::Outliers;
  train([](Trainer& t) {
    t.ballot.widens = true;
    const auto is_altered = [&](const Outliers& outliers, float size, const Ranks& exceeded = {}) {
      t.ballot.budget->load({.typical_reach = {2}, .exceeded = exceeded, .outliers = outliers});
      return !t.step({with(size)}).empty();
    };
    const auto kept = [&] { return t.ballot.budget->history().outliers; };
    const Ranks peaks{134, 0, 134};  // They stand for a reach of 64.
    expect(is_altered({{134, 134}}, 10) && t.last.widening == 1, "one witness and its own peak");
    expect(!is_altered({peaks}, 31) && t.last.widening == 962.0 / 18, "a reach of 962");
    expect(kept() == Outliers{{134, 138, 134}, {0, 1}, 1}, "what is kept");
    expect(is_altered({peaks}, 32), "a reach of 1,025");
    expect(!is_altered({peaks, {0, 2}}, 10) && is_altered({peaks, {0, 3}}, 10), "the lead");
    expect(!is_altered({peaks}, 10, {1}) && is_altered({peaks, {0, 1}}, 10, {1}), "two in a row");
    expect(!is_altered({peaks, {2, 2}}, 10) && kept().leads == Ranks{1, 2}, "leads cancel");

    expect(is_altered({}, 707) && kept().peaks == Ranks{0, 147}, "evidence");
    expect(is_altered({}, 708) && kept().peaks.empty(), "no evidence");
    expect(t.last.above_ceiling == Ranks{1} && t.last.ceiling_reach == 5e5, "the ceiling");
    expect(is_altered({.pull = 8}, 1414) && kept().peaks == Ranks{0, 149}, "a lifted ceiling");
    expect(is_altered({.pull = 8}, 1415) && t.last.above_ceiling.empty(), "it may still rise");
    expect(!is_altered({{160, 0, 160}}, 1e4), "witnesses above the ceiling");
    t.ballot.ceiling = 100;
    expect(!is_altered({{160, 0, 160}}, 141) && is_altered({{160, 0, 160}}, 142), "a given one");
  });
}

TEST_CASE("A lent reach replaces the recent steps, and keeps the outliers") {
  train([](Trainer& t) {
    t.ballot.widens = true;
    expect(t.step({with(10)}) == Ranks{0}, "an outlier");
    t.ballot.budget->lend(200);
    expect(t.step({with(10)}).empty() && t.last.typical_step_reach == 200, "the lent budget");
    expect(t.ballot.budget->history().outliers.peaks == Ranks{0, 135}, "the peak");
  });
  CHECK_THROWS_AS(StepBudget().lend(-1), InvalidArgument);
}

TEST_CASE("Ranks must agree on whether the budget widens") {
  REQUIRE_NOTHROW(test::run(kRanks, {}, [](Communicator& communicator) {
    Trainer trainer{communicator, rule_against(Threat::kFaults, kRanks)};
    trainer.ballot.widens = communicator.rank() != 2;
    const std::string said = test::message_of<MismatchError>([&] { trainer.step({usual()}); });
    expect(said.find("widens") != std::string::npos, said);
  }));
}

TEST_CASE("With lowers_f, one or two participants get their mean") {
  REQUIRE_NOTHROW(test::run(kRanks, {}, [](Communicator& communicator) {
    for (const int participants : {1, 2}) {
      const int rank = communicator.rank();
      Floats x(1, static_cast<float>(1 + 2 * rank));
      const Ballot ballot{.vote = {rank < participants}, .lowers_f = true};
      const Rule rule = rule_against(Threat::kFaults, kRanks);
      communicator.all_reduce(x.data(), 1, DType::kFloat32, rule, nullptr, ballot).wait();
      expect(x[0] == static_cast<float>(participants), "the mean of 1, or of 1 and 3");
    }
  }));
}

}  // namespace byzccl::step_budget_test
