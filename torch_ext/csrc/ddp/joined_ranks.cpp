// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/joined_ranks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/subgroups.hpp>
#include <cstdint>
#include <set>

namespace byzccl::torch {
namespace {

/// Returns the rule with `change` applied to each f that it has.
template <class Change>
Rule with_each_f(Rule rule, const Change& change) {
  if (rule.f) rule.f = change(*rule.f);
  if (auto& scaling = rule.before.scaling; scaling && scaling->f) scaling->f = change(*scaling->f);
  if (auto& nnm = rule.before.nnm; nnm && nnm->f) nnm->f = change(*nnm->f);
  return rule;
}

Rule rule_for_remaining(const Rule& given, int voters, const Ballot& ballot, bool needs_weights) {
  const std::int64_t ignored = std::ssize(ballot.ignored);
  const std::int64_t minority = (voters - 1) / 2;
  const auto applied = [&](std::int64_t f) {  // as Ballot describes it
    return ballot.lowers_f ? std::min(f - ignored, minority) : f - ignored;
  };
  const auto fits = [&](const Rule& rule) {
    try {
      return takes_weights(plan(with_each_f(rule, applied), voters)) || !needs_weights;
    } catch (const InvalidArgument&) {
      return false;
    }
  };
  for (Rule rule = given;;) {
    if (fits(rule)) return rule;
    const Rule lower = with_each_f(rule, [&](std::int64_t f) { return f > ignored ? f - 1 : f; });
    if (lower == rule) break;
    rule = lower;
  }
  // Unlike the mean, it runs wherever a rule with an f does.
  return {.kind = RuleKind::kGuardedMean, .f = ignored + minority};
}

}  // namespace

double leave_out_joined(const JoinedRanks& ranks, const Communicator& communicator, bool is_planned,
                        Rule& rule, Ballot& ballot) {
  const CommunicatorOptions& options = communicator.options();
  std::set<int> voters;
  for (const int rank : ranks.voting) voters.insert(rank / options.ranks_per_voter);
  for (const int voter : ballot.ignored) voters.erase(voter);
  if (!ranks.has_any_joined || voters.empty()) return 1;
  // Against faults, planned devices always exchange their votes. Otherwise they need weights.
  const bool always_votes = ballot.lowers_f && communicator.algorithm() == Algorithm::kSketched;
  const bool needs_weights = is_planned && !always_votes;
  if (needs_weights && !ballot.vote.weight) ballot.vote.weight = 1;
  if (ranks.has_joined) ballot.vote.participates = false;
  if (subgroups_of(options, communicator.size()).subgroups == 1)  // Subgroups lower their own f.
    rule = rule_for_remaining(rule, static_cast<int>(voters.size()), ballot, needs_weights);
  const auto voting = static_cast<double>(ranks.voting.size());
  return voting / (voting + ranks.counted_as_zeros);
}

}  // namespace byzccl::torch
