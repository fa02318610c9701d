// SPDX-License-Identifier: MIT
// faba (docs/rules.md, section 3): drops the broken rows, then repeatedly drops the row farthest
// from the mean of the remaining rows, until n - f remain. That row has the largest row sum in D.

#pragma once

#include <byzccl/rules/define.hpp>
#include <byzccl/rules/line_sums.hpp>

namespace byzccl::rules {

struct Faba : DistanceRule {
  static constexpr std::array kParameters{required_f()};
  static constexpr RuleInfo kInfo{
      .name = "faba",
      .bound = kHonestMajority,
      .advice = "leaves out f times the vector farthest from the mean; simple and cheap",
      .summary =
          "The mean of what is left when f times the vector farthest from the mean has gone.",
      .details =
          "Of equally far ones that of higher rank goes. Xia, Tao, Hao, Li, \"FABA: An Algorithm "
          "for Fast Aggregation against Byzantine Attacks in Distributed Neural Networks\", IJCAI "
          "2019.",
      .parameters = kParameters};

  static void complete(const Rule& /*rule*/, Plan& plan) { plan.m = plan.n - plan.f; }

  BYZCCL_HD static std::size_t scratch_bytes(const Plan& plan) {
    return sizeof(double) * (1 + static_cast<std::size_t>(plan.n));
  }

  /// A row's score is the sum of D_ij over the unbroken rows j, before any of them is dropped.
  template <class Team>
  BYZCCL_HD static void select(Team team, const Plan& plan, const Input& in,
                               const Decision& decision) {
    const int n = plan.n;
    const int m = plan.m;
    double* left = static_cast<double*>(in.scratch);
    double* sums = left + 1;
    double* stays = decision.weights;
    team.for_each(n, [=](int i) { stays[i] = decision.broken[i] ? 0 : 1; });
    team.once([=] {
      *left = 0;
      for (int i = 0; i < n; ++i) *left += stays[i];
    });
    for (bool first = true; first || *left > m; first = false) {
      sum_lines(
          team, n, n,
          [=](int i, int j) {
            return stays[j] != 0 ? in.D[static_cast<std::size_t>(j) * n + i] : 0;
          },
          [=](int i, double sum) {
            sums[i] = sum;
            if (first) decision.scores[i] = decision.broken[i] ? kInfinity : sum;
          });
      team.once([=] {
        if (*left == m) return;
        int farthest = -1;
        for (int i = 0; i < n; ++i) {
          if (stays[i] != 0 && (farthest < 0 || sums[i] >= sums[farthest])) farthest = i;
        }
        stays[farthest] = 0;
        --*left;
      });
    }
    team.once([=] { decision.outcome->divisor = m; });
  }
};

}  // namespace byzccl::rules
