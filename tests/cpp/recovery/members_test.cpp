// SPDX-License-Identifier: MIT
// Tests the mapping between the original numbers of ranks and those after a loss.

#include "csrc/recovery/members.hpp"

#include <byzccl/step_budget.hpp>
#include <memory>
#include <vector>

#include "support/catch.hpp"

namespace byzccl::members_test {

TEST_CASE("Members: a ballot ignores voters, and a report has waits by rank") {
  const recovery::Members left{.size = 8, .ranks = {0, 1, 4, 5, 6, 7}, .ranks_per_voter = 2};
  CHECK(left.for_core({.ignored = {1, 3}}).ignored == std::vector{2});

  Report report;
  report.n = 3;
  report.weights = {0.25, 0.75, 0};
  report.zeros = {2};
  report.waits = {1, 2, 3, 4, 5, 6};
  report.healed = {{2, {4}}};
  report = left.for_callers(report);
  CHECK(report.n == 4);
  CHECK(report.weights == std::vector{0.25, 0.0, 0.75, 0.0});
  CHECK(report.zeros == std::vector{3});
  CHECK(report.waits == std::vector<double>{1, 2, 0, 0, 3, 4, 5, 6});
  CHECK(report.healed == std::vector<Healed>{{4, {6}}});
}

TEST_CASE("Members: a loaded budget does not hold its old rank numbers against survivors") {
  const auto budget = std::make_shared<StepBudget>();
  budget->load({{200}, {3}, 0, {.peaks = {5}}});
  recovery::Members::all(6).for_core({.budget = budget});
  CHECK(budget->history() == StepBudget::History{{200}, {3}, 0, {.peaks = {5}}});
  recovery::Members{.size = 6, .ranks = {0, 2, 3, 4, 5}}.for_core({.budget = budget});
  CHECK(budget->history() == StepBudget::History{{200}, {}});
}

}  // namespace byzccl::members_test
