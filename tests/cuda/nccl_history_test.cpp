// SPDX-License-Identifier: MIT
// The history filter on the emulators, against the one in a single process.

#include <algorithm>
#include <byzccl/byzccl.hpp>
#include <cmath>
#include <memory>
#include <vector>

#include "csrc/pipeline/history_record.hpp"
#include "support/catch.hpp"
#include "tests/cuda/support/nccl_ranks.hpp"

namespace byzccl::nccl_history_test {

TEST_CASE("on a device, the history filter clips a vector and then leaves it out, as on the CPU") {
  constexpr int kRanks = 3;
  constexpr int kWidth = 64;
  const Algorithm algorithm = GENERATE(Algorithm::kSharded, Algorithm::kRing, Algorithm::kSketched);
  const bool is_sketched = algorithm == Algorithm::kSketched;
  const CommunicatorOptions options{
      .algorithm = algorithm,
      .integrity = is_sketched ? Integrity::kNone : Integrity::kAudited,
      .audit_rate = 1};
  // After many steps with light tails, the limit is 2, and rank 2 is close to being biased.
  std::vector<double> state(HistoryRecord::count_values(kRanks));
  const HistoryRecord record(state, kRanks);
  record.steps = 25;
  std::ranges::fill(record.noise, 25);
  record.distances[rules::pair_index(0, 2, kRanks)] = 78;
  record.distances[rules::pair_index(1, 2, kRanks)] = 81;
  state.insert(state.begin(), -3);

  const auto body = [&](test::NcclRank& rank) {
    Communicator communicator(rank.transport, options);
    const Rule rule = rule_against(Threat::kAttackers, kRanks);
    const Ballot ballot{.history = std::make_shared<HistoryFilter>(1)};
    HistoryFilter local(1);
    local.load(state);
    ballot.history->load(state);
    using Floats = std::vector<float>;
    const std::vector<Floats> all{Floats(kWidth, 1), Floats(kWidth, 2), Floats(kWidth, 5)};
    const std::vector<const float*> rows{all[0].data(), all[1].data(), all[2].data()};
    for (int step = 0; step < 2; ++step) {
      Floats want(kWidth);
      aggregate_with_history(rows, kWidth, rule, local, want.data());
      Floats x = all[communicator.rank()];
      Pending pending =
          communicator.all_reduce(x.data(), kWidth, DType::kFloat32, rule, nullptr, ballot);
      const Report report = pending.report();
      // NCCL's sum rounds each term, whereas the other algorithms have the local bits.
      const auto matches = [&](float a, float b) {
        return std::abs(a - b) <= (is_sketched ? 1e-6F : 0);
      };
      test::expect(std::ranges::equal(x, want, matches) && report.flagged == std::vector{2} &&
                       std::ssize(report.filtered) == step,
                   concat("step ", step));
    }
  };
  CHECK_NOTHROW(test::run_nccl(kRanks, body));
}

}  // namespace byzccl::nccl_history_test
