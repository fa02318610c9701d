// SPDX-License-Identifier: MIT
#include "torch_ext/csrc/ddp/joined_ranks.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/limits.hpp>
#include <byzccl/subgroups.hpp>
#include <cstdint>
#include <optional>
#include <set>

#include "csrc/pipeline/votes.hpp"

namespace byzccl::torch {
namespace {

/// Lowers each f of the rule that exceeds `least` by one. Returns false if there is none.
bool lower_each_f(Rule& rule, std::int64_t least) {
  const Rule before = rule;
  const auto lower = [least](std::optional<std::int64_t>& f) {
    if (f > least) --*f;
  };
  lower(rule.f);
  if (rule.before.scaling) lower(rule.before.scaling->f);
  if (rule.before.nnm) lower(rule.before.nnm->f);
  return rule != before;
}

Rule rule_for_remaining(const Rule& given, int voters, const Ballot& ballot, bool needs_weights) {
  Votes votes = plain_votes(voters);
  votes.lowers_f = ballot.lowers_f;
  if (needs_weights) votes.weights.assign(votes.voters.size(), 1);
  const auto ignored = static_cast<int>(ballot.ignored.size());
  // Unlike the mean, it runs wherever a rule with an f does.
  const Rule substitute{.kind = RuleKind::kGuardedMean, .f = ignored + (voters - 1) / 2};
  for (Rule rule : {given, substitute}) {
    do {
      try {
        plan(rule, votes, ignored);
        return rule;
      } catch (const InvalidArgument&) {  // A lower f may fit.
      }
    } while (lower_each_f(rule, ignored));
  }
  return given;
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
