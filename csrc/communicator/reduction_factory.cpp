// SPDX-License-Identifier: MIT
#include "csrc/communicator/reduction_factory.hpp"

#include <algorithm>
#include <bit>
#include <cstddef>
#include <limits>

#include "csrc/base/rank_lists.hpp"
#include "csrc/communicator/mixed_weights.hpp"

namespace byzccl {
namespace {

/// Returns Votes::weights in proportion to the participating ranks of each voter, so that all ranks
/// count equally.
std::vector<double> weigh_by_ranks(const Votes& votes,
                                   const std::vector<collective::Header>& headers, int max) {
  std::vector<Vote> counts;
  counts.reserve(votes.voters.size());
  for (const int voter : votes.voters) {
    const auto ranks = std::bit_cast<double>(headers[voter].weight);
    counts.push_back({.weight = std::clamp<double>(ranks, 1, max)});
  }
  return count_votes(counts, max).weights;
}

/// "rank 1 gave a weight, unlike the others", where `group` has sent the headers.
Warning describe_minority(const MixedWeights& weights, const collective::Subgroup& group,
                          bool counts_voters) {
  std::vector<int> few = weights.minority();
  if (!counts_voters) {
    for (int& number : few) number = group.job_rank_of(number);
  }
  const char* const kind = counts_voters ? "voter" : "rank";
  return {"mixed-weights",
          concat(kind, few.size() == 1 ? " " : "s ", listed(few), " gave ",
                 weights.most_have_weights() ? "no" : "a", " weight, unlike the others"),
          counts_voters ? std::vector<int>() : few};
}

}  // namespace

ReductionFactory::ReductionFactory(Group& group, CallAgreement& agreement, Fusing& fusing)
    : group_(group), agreement_(agreement), fusing_(fusing) {
  PlannedDevice* const planned = agreement.plan_check().on_device();
  if (planned != nullptr && group.path.planned) {
    voting_.emplace(group.everybody, *group.device, *planned);
  }
}

std::unique_ptr<collective::Reduction> ReductionFactory::make(const collective::Tools& tools,
                                                              const Task& task, bool whole) {
  Request& request = *task.request;
  const std::vector<int> ignored = collective::ignored_by(agreement_.headers().front());
  Votes votes = count_votes_of(request, ignored);
  // A subgroup without participants only passes the sum on. Its mean of any vector gets no weight.
  const bool is_idle = group_.path.has_subgroups() && votes.voters.empty();
  if (is_idle) votes.voters = {0};
  Plan plan =
      byzccl::plan(is_idle ? Rule() : request.call.rule, votes, static_cast<int>(ignored.size()));
  plan.step = request.step;
  plan.device_step = tools.device_step;
  prepare_budget(task, plan, whole);
  if (task.adds()) {
    auto fused = fusing_.make_reduction(tools, {request.call, plan, votes, task.bucket, whole});
    request.fused = fused.get();
    if (fused) return fused;
  }
  if (group_.path.has_voters()) return make_for_voters(tools, request, plan, std::move(votes));
  return collective::make_reduction(tools, request.call, plan, std::move(votes));
}

Votes ReductionFactory::count_votes_of(Request& request, const std::vector<int>& ignored) {
  const std::vector<collective::Header>& headers = agreement_.headers();
  Votes votes = count_declared_votes(ignored);
  votes.lowers_f = request.ballot.lowers_f;
  const Rule& rule = request.call.rule;
  if (!voting_ && group_.path.has_subgroups()) votes.subgroups = declared_subgroup_weights();
  if (!voting_ || !(request.always_votes || collective::can_vote_on_device(headers))) return votes;
  // Only a first call has this step's headers, and it reports too few voters as other calls do.
  if (!request.planned && !group_.path.has_subgroups()) {
    byzccl::plan(rule, votes, static_cast<int>(ignored.size()));
  }
  request.votes_on_device = true;
  // The cap limits the weights that ranks claim, and not the number of ranks in a voter.
  Ballot ballot = request.ballot;
  const bool is_weighted =
      (group_.path.has_subgroups() && ballot.vote.weight) ||
      std::ranges::any_of(headers, [](const auto& header) { return header.weighs != 0; });
  if (!is_weighted) ballot.weight_cap = group_.path.ranks_per_voter;
  return voting_->exchange(rule, ballot, agreement_.plan_check().weights(), is_weighted);
}

/// Among ranks that trust each other, mixed weights are a bug. With integrity checks the majority
/// decides instead, because one rank could otherwise fail every step.
Votes ReductionFactory::count_declared_votes(const std::vector<int>& ignored) {
  const std::vector<collective::Header>& headers = agreement_.headers();
  const double cap = collective::weight_cap_of(headers.front());
  const auto weighs = [](const collective::Header& header) { return header.weighs != 0; };
  if (std::ranges::none_of(headers, weighs)) return count_votes(collective::votes_of(headers), cap);
  const MixedWeights weights(headers, ignored);
  if (!weights.are_mixed()) return count_votes(collective::votes_of(headers), cap);
  const collective::Subgroup& senders =
      group_.path.has_subgroups() ? group_.column : group_.everybody;
  const Warning who = describe_minority(weights, senders, group_.path.has_voters());
  if (group_.path.is_checked() && weights.have_majority()) {
    if (group_.messenger.rank() == 0) {
      warn_of_weights(who, (weights.most_have_weights() ? ", so the median weight is used instead"
                                                        : ", so weights are ignored"));
    }
    return count_votes(collective::votes_of(weights.follow_majority(headers)), cap);
  }
  try {
    return count_votes(collective::votes_of(headers), cap);
  } catch (const InvalidArgument& error) {
    throw InvalidArgument(concat(who.seen, ": ", error.what()));
  }
}

SubgroupWeights ReductionFactory::declared_subgroup_weights() const {
  const int count = group_.path.subgroups;
  SubgroupWeights weights{group_.device->allocate(sizeof(double) * count), count,
                          group_.own_subgroup()};
  for (int i = 0; i < count; ++i) {
    weights.data()[i] = std::bit_cast<double>(agreement_.subgroup_headers()[i].weight);
  }
  return weights;
}

/// Each text is logged once, and ranks that take turns cannot flood the log.
void ReductionFactory::warn_of_weights(Warning warning, const char* ending) {
  constexpr std::size_t kMaxWarnings = 16;
  warning.seen += ending;
  if (warnings_of_weights_.size() < kMaxWarnings &&
      warnings_of_weights_.insert(warning.seen).second) {
    group_.path.warn(warning);
  }
}

/// Exchanges of other tensors must not share a history, so each layout has its own budget.
void ReductionFactory::prepare_budget(const Task& task, const Plan& plan, bool whole) {
  constexpr std::size_t kMaxBudgets = 64;
  Request& request = *task.request;
  if (!request.ballot.budget && !whole &&
      collective::decides_per_bucket(plan, request.call, group_.path)) {
    const std::pair key(request.call.rule_text, task.bucket.d);
    const auto found = budgets_.find(key);
    const auto budget = found != budgets_.end() ? found->second : std::make_shared<StepBudget>();
    if (budgets_.size() < kMaxBudgets) budgets_.emplace(key, budget);
    budget->begin_step();
    request.budget = BudgetUse(budget, request.ballot.widens, request.ballot.ceiling);
  }
  request.budget.use_device(group_.device, task.capture != 0);
  if (task.capture != 0) captured_budgets_.insert(request.budget.budget());
}

std::unique_ptr<collective::Reduction> ReductionFactory::make_for_voters(
    const collective::Tools& tools, const Request& request, const Plan& plan, Votes votes) {
  if (!votes.on_device && votes.weights.empty() &&
      (takes_weights(plan) || !request.call.enforces)) {
    votes.weights = weigh_by_ranks(votes, agreement_.headers(), group_.path.ranks_per_voter);
  }
  warn_if_unprotected(request.call, plan);
  if (group_.path.is_checked() && group_.parts.rank() == 0) {
    if (const MixedWeights weights(agreement_.member_headers()); weights.are_mixed()) {
      warn_of_weights(describe_minority(weights, group_.parts, false), " in the same voter");
    }
  }
  // A false weight can only corrupt the rank's own voter, whose weight is capped like any other.
  constexpr double kNoCap = std::numeric_limits<double>::max();
  const Votes members = voting_ && votes.on_device
                            ? voting_->of_members(kNoCap)
                            : count_votes(votes_of_members(agreement_.member_headers()), kNoCap);
  return collective::make_voters(tools, request.call, plan, votes, members,
                                 request.ballot.vote.counts());
}

/// A rule without an f takes the largest that its voters allow, which is 0 on one or two nodes.
void ReductionFactory::warn_if_unprotected(const collective::Call& call, const Plan& plan) {
  const bool is_mean = call.rule.kind == Rule().kind;
  if (call.rule.f || is_mean || plan.f > 0 || std::exchange(has_warned_, true)) return;
  if (group_.messenger.rank() != 0) return;
  group_.path.warn({"no-tolerance",
                    concat(call.rule_text, " tolerates no bad rank here: with ranks_per_voter = ",
                           group_.path.ranks_per_voter, " it has only ", plan.ranks, " voters")});
}

}  // namespace byzccl
