// SPDX-License-Identifier: MIT
#include "csrc/collective/agreement/device_voting.hpp"

#include <algorithm>
#include <byzccl/error.hpp>
#include <byzccl/rules/select.hpp>
#include <byzccl/subgroups.hpp>
#include <utility>

namespace byzccl::collective {

bool can_vote_on_device(const std::vector<Header>& headers) {
  // A voter whose ranks all abstain declares no weight, although each of them must have given one.
  const auto has_weight = [](const Header& header) {
    return header.weighs != 0 || header.abstains != 0;
  };
  return std::ranges::all_of(headers, has_weight);
}

Votes DeviceVoting::exchange(const Rule& rule, const Ballot& ballot, std::shared_ptr<void> weights,
                             bool is_weighted) {
  // The parts of a vector have equal weights, so their sums keep the ratios.
  const int members = everybody_.path().ranks_per_vector();
  const SubgroupLayout layout{everybody_.path().voters, everybody_.path().subgroups};
  const int subgroup = layout.subgroup_of(everybody_.rank() / members);
  Votes votes = plain_votes(layout.size_of(subgroup));
  votes.lowers_f = ballot.lowers_f;
  for (const int voter : ballot.ignored) std::erase(votes.voters, voter);
  const int most = static_cast<int>(votes.voters.size());
  // A first call waits for these, so they come before any work that waits for other ranks.
  const PlansByCount of_rule = plans_of(rule, most, votes.ranks - most, ballot.lowers_f);
  const PlansByCount of_mean = plans_of(Rule(), kMaxVectors, 0);

  const bool has_weights = weights != nullptr;
  weights_ =
      has_weights ? std::move(weights) : device_.allocate(sizeof(double) * everybody_.size());
  auto* const all = static_cast<double*>(weights_.get());
  if (!has_weights) {
    planned_.cast_vote(weight_of(ballot.vote), all);
    everybody_.transport().await_device();
    everybody_.sum({all, all, everybody_.size(), DType::kFloat64});
  }
  if (layout.subgroups > 1) {
    votes.subgroups = {device_.allocate(sizeof(double) * layout.subgroups), layout.subgroups,
                       subgroup};
    votes.on_device = {&planned_,
                       planned_.count_subgroup_votes(all, layout.voters, members, ballot.weight_cap,
                                                     votes.subgroups),
                       of_rule, of_mean};
    return votes;
  }
  // Weights of 0 and 1 for the voters themselves need no launch to be added up and capped.
  const bool is_counted = !is_weighted && most == everybody_.size();
  votes.on_device = {
      &planned_,
      is_counted ? weights_ : planned_.count_votes(all, votes.voters, members, ballot.weight_cap),
      of_rule, of_mean};
  return votes;
}

Votes DeviceVoting::of_members(double weight_cap) {
  const int members = everybody_.path().ranks_per_voter;
  const int first = everybody_.rank() / members * members;
  Votes votes = plain_votes(members);
  votes.on_device = {.device = &planned_,
                     .weights = planned_.count_votes(static_cast<double*>(weights_.get()) + first,
                                                     votes.voters, 1, weight_cap),
                     .of_mean = plans_of(Rule(), kMaxVectors, 0)};
  return votes;
}

PlansByCount DeviceVoting::plans_of(const Rule& rule, int most, int ignored, bool lowers_f) {
  PlansByCount& known = plans_[{to_text(rule), most, ignored, lowers_f}];
  if (known.plans != nullptr) return known;
  std::vector<Plan> plans(static_cast<std::size_t>(most) + 1);
  for (int count = 0; count <= most; ++count) {
    try {
      Votes votes = plain_votes(count);
      votes.lowers_f = lowers_f;
      plans[count] = plan(rule, votes, ignored);
      known.scratch_bytes =
          std::max(known.scratch_bytes, rules::select_scratch_bytes(plans[count]));
    } catch (const InvalidArgument&) {
      plans[count].ranks = 0;
    }
  }
  known.plans = planned_.upload(plans);
  return known;
}

}  // namespace byzccl::collective
