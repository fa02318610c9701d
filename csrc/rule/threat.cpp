// SPDX-License-Identifier: MIT
#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/subgroups.hpp>
#include <byzccl/threat.hpp>

namespace byzccl {
namespace {

constexpr int kLeastVoters = 3;

/// Prefers whole nodes, because ranks of one node fail together and exchange data cheaply.
int fewest_ranks_per_voter(Threat threat, const Cluster& cluster) {
  if (cluster.ranks <= kMaxVectors) return 1;
  for (const int unit : {std::max(1, cluster.ranks_per_node), 1}) {
    for (int size = unit; size <= kMaxVectors; size += unit) {
      const int voters = cluster.ranks / size;
      if (cluster.ranks % size == 0 && voters >= kLeastVoters && voters <= kMaxVectors) return size;
    }
  }
  if (threat == Threat::kFaults) return 1;  // Subgroups take any number of voters.
  throw InvalidArgument(concat(cluster.ranks, " ranks cannot be divided into ", kLeastVoters,
                               " to ", kMaxVectors, " voters of equal size"));
}

}  // namespace

std::string_view to_text(Threat threat) {
  return threat == Threat::kFaults ? "faults" : "attackers";
}

Threat parse_threat(std::string_view text) {
  for (const Threat threat : {Threat::kFaults, Threat::kAttackers}) {
    if (text == to_text(threat)) return threat;
  }
  throw InvalidArgument(concat(R"(against must be "faults" or "attackers", got ")", text, "\""));
}

Rule rule_against(Threat threat, int voters) {
  const int f = std::max(1, voters / 4);
  if (threat == Threat::kFaults) {
    return voters < kLeastVoters ? Rule()
                                 : Rule::parse(concat("clipped_mean(f=", f, ",centered=1)"));
  }
  BYZCCL_CHECK(voters >= kLeastVoters, R"(against="attackers" needs at least )", kLeastVoters,
               " ranks or voters, so that the honest ones are a majority, got ", voters);
  // docs/results/accuracy.md has the comparison from which this rule is taken.
  return Rule::parse(concat("arc+nnm+geometric_median(f=", f, ")"));
}

bool is_rule_against_attackers(const Rule& rule) {
  Rule with_same_f = rule_against(Threat::kAttackers, kLeastVoters);
  with_same_f.f = rule.f;
  return rule == with_same_f;
}

bool keeps_history(const CommunicatorOptions& options, double momentum) {
  return momentum == 0 && options.algorithm != Algorithm::kSketched && !options.planned &&
         options.fused != Fused::kRequire;
}

Ballot Setting::make_ballot() const {
  const bool filters = history && keeps_history(options, momentum);
  return {.lowers_f = lowers_f,
          .widens = widens,
          .history = filters ? std::make_shared<HistoryFilter>() : nullptr,
          .checks_result = checks_result};
}

Setting setting_against(Threat threat, const Cluster& cluster) {
  Setting setting;
  CommunicatorOptions& options = setting.options;
  if (threat == Threat::kFaults) {
    options.algorithm = Algorithm::kSketched;
    options.planned = cluster.has_gpus;
    options.sketch_seed = 0;  // No fault adapts to the sketches, and a seeded job must repeat.
    setting.lowers_f = true;
    setting.widens = true;
    setting.checks_result = true;
  } else {
    options.algorithm = Algorithm::kSharded;
    options.integrity = Integrity::kAudited;
    options.fused = Fused::kNever;  // Fused kernels let ranks write to each other's memory.
    setting.history = true;
  }
  options.ranks_per_voter = cluster.ranks_per_voter != 0 ? cluster.ranks_per_voter
                                                         : fewest_ranks_per_voter(threat, cluster);
  check_ranks_per_voter(options.ranks_per_voter, cluster.ranks);
  setting.rule = rule_against(threat, subgroups_of(options, cluster.ranks).rows());
  return setting;
}

}  // namespace byzccl
