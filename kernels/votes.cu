// SPDX-License-Identifier: MIT
// Each kernel is one block, or one for each subgroup, with a thread for each vector.

#include "kernels/votes.hpp"

#include <algorithm>
#include <byzccl/rules/scaling.hpp>
#include <byzccl/rules/subgroup_share.hpp>
#include <cfloat>

#include "kernels/device/block_team.cuh"
#include "kernels/device/launch_kernel.cuh"
#include "kernels/device/participants.cuh"
#include "kernels/device/shared_memory.cuh"

namespace byzccl::kernels {
namespace {

__global__ void __launch_bounds__(kMaxVectors)
    cast_vote_kernel(double weight, int rank, int ranks, double* weights) {
  BlockTeam{}.for_each(ranks, [=](int i) { weights[i] = i == rank ? weight : 0; });
}

struct VoterList {
  int count;
  int voter[kMaxVectors];
};

struct VoteShared {
  Participants list;  // must be first: list_participants() expects offset 0
  double median;
  double counted[kMaxVectors];  // those of a subgroup
};

/// Implements count_votes() for the voters voter_at(0) to voter_at(count - 1). It leaves their list
/// and their median in VoteShared. The whole block must call it.
template <class VoterAt>
__device__ void count_in_block(const double* weights, int count, VoterAt voter_at, int members,
                               double weight_cap, double* counted) {
  const BlockTeam team;
  double& median = shared_memory<VoteShared>().median;
  team.for_each(count, [&](int i) {
    double sum = 0;
    for (int k = 0; k < members; ++k) sum += weights[voter_at(i) * members + k];
    counted[i] = sum > 0 && sum <= DBL_MAX ? sum : 0;
  });
  const Participants& list = list_participants(counted, count);
  team.for_each(list.count, [&](int k) {
    if (rules::longer_rows(list.weight, list.count, k) == list.count / 2) median = list.weight[k];
  });
  team.for_each(list.count, [&](int k) {
    const double weight = rules::exact_div(list.weight[k], median);
    counted[list.vector[k]] = weight < DBL_MIN      ? DBL_MIN
                              : weight > weight_cap ? weight_cap
                                                    : weight;
  });
}

__global__ void __launch_bounds__(kMaxVectors)
    count_votes_kernel(const double* weights, const __grid_constant__ VoterList voters, int members,
                       double weight_cap, double* counted) {
  count_in_block(
      weights, voters.count, [&](int i) { return voters.voter[i]; }, members, weight_cap, counted);
}

__global__ void __launch_bounds__(kMaxVectors)
    count_subgroup_votes_kernel(SubgroupVotes votes, double* counted, double* totals) {
  auto& shared = shared_memory<VoteShared>();
  const int subgroup = static_cast<int>(blockIdx.x);
  const int count = (votes.voters - subgroup + votes.subgroups - 1) / votes.subgroups;
  if (subgroup != votes.own) counted = shared.counted;
  count_in_block(
      votes.weights, count, [&](int i) { return subgroup + i * votes.subgroups; }, votes.members,
      votes.weight_cap, counted);
  if (threadIdx.x != 0) return;
  double sum = 0;
  for (int i = 0; i < count; ++i) sum += counted[i];
  totals[subgroup] = sum > 0 ? sum * shared.median : 0;
}

__global__ void __launch_bounds__(32)
    scale_share_kernel(const double* totals, int subgroups, int own, rules::Share* share) {
  if (threadIdx.x == 0) rules::scale_share(totals, subgroups, own, *share);
}

/// With the norm 0, a vector that does not participate is never among the longest.
__global__ void __launch_bounds__(kMaxVectors)
    scale_voters_kernel(CountedVotes votes, Plan plan, double* norms, rules::Decision decision) {
  const Participants& list = list_participants(votes.weights, plan.n);
  BlockTeam{}.for_each(plan.n, [&](int i) {
    norms[i] = list.place[i] >= 0 ? rules::finite_sum_or_infinity(norms[i]) : 0;
  });
  plan.longest = votes.plans[list.count].longest;
  rules::scale_rows(BlockTeam{}, plan, norms, decision);
}

/// Writes the plan, the distances and the scales of the participating vectors alone.
/// @param all  D [lines, n]; null if the rule reads none
__global__ void __launch_bounds__(kMaxVectors)
    compact_kernel(CountedVotes votes, int n, int lines, const double* all, double* scales,
                   Plan* chosen, double* distances) {
  const Participants& list = list_participants(votes.weights, n);
  const int count = list.count;
  const int k = static_cast<int>(threadIdx.x);
  if (k == 0) *chosen = votes.plans[count];
  move_entries(scales, n, k < count ? list.vector[k] : -1);
  if (all != nullptr) keep_participants(list, n, lines, all, distances);
}

__global__ void __launch_bounds__(kMaxVectors)
    expand_kernel(CountedVotes votes, int n, rules::Decision decision) {
  const Participants& list = list_participants(votes.weights, n);
  expand_decision(list, votes.plans[list.count], n, decision);
}

LaunchShape block_for(int vectors) {
  const int threads = std::min((vectors + 31) / 32 * 32, kMaxVectors);
  return {.threads = static_cast<unsigned>(threads), .shared = sizeof(VoteShared)};
}

}  // namespace

void cast_vote(double weight, int rank, int ranks, double* weights, cudaStream_t stream) {
  launch("cast_vote", cast_vote_kernel, block_for(ranks), stream, weight, rank, ranks, weights);
}

void count_votes(const double* weights, std::span<const int> voters, int members, double weight_cap,
                 double* counted, cudaStream_t stream) {
  BYZCCL_CHECK(voters.size() <= kMaxVectors, "there are more than ", kMaxVectors, " votes");
  VoterList list{static_cast<int>(voters.size()), {}};
  std::copy(voters.begin(), voters.end(), list.voter);
  launch("count_votes", count_votes_kernel, block_for(list.count), stream, weights, list, members,
         weight_cap, counted);
}

void count_subgroup_votes(const SubgroupVotes& votes, double* counted, double* totals,
                          cudaStream_t stream) {
  const int most = (votes.voters + votes.subgroups - 1) / votes.subgroups;
  BYZCCL_CHECK(votes.subgroups <= votes.voters && most <= kMaxVectors, "a subgroup must have 1 to ",
               kMaxVectors, " votes");
  LaunchShape shape = block_for(most);
  shape.blocks = votes.subgroups;
  launch("count_subgroup_votes", count_subgroup_votes_kernel, shape, stream, votes, counted,
         totals);
}

void scale_share(const double* totals, int subgroups, int own, rules::Share* share,
                 cudaStream_t stream) {
  launch("scale_share", scale_share_kernel, {.threads = 32}, stream, totals, subgroups, own, share);
}

void scale_voters(const CountedVotes& votes, const Plan& plan, double* norms,
                  const rules::Decision& decision, cudaStream_t stream) {
  launch("scale_voters", scale_voters_kernel, block_for(plan.n), stream, votes, plan, norms,
         decision);
}

std::size_t voter_scratch_bytes(const Plan& plan) {
  return sizeof(Plan) + sizeof(double) * plan.lines * plan.n;
}

void select_voters(const CountedVotes& votes, const Plan& plan, const rules::Distances& distances,
                   const rules::Decision& decision, void* scratch, cudaStream_t stream,
                   const rules::BudgetCall* budget) {
  auto* const chosen = static_cast<Plan*>(scratch);
  auto* const compacted = reinterpret_cast<double*>(chosen + 1);
  launch("compact_voters", compact_kernel, block_for(plan.n), stream, votes, plan.n, plan.lines,
         distances.D, decision.scales, chosen, compacted);
  select(plan, {compacted, distances.dtype}, decision,
         static_cast<std::byte*>(scratch) + voter_scratch_bytes(plan), stream, chosen);
  if (budget != nullptr)
    apply_budget(plan, *budget, compacted, decision, stream, chosen, votes.weights);
  launch("expand_voters", expand_kernel, block_for(plan.n), stream, votes, plan.n, decision);
}

}  // namespace byzccl::kernels
