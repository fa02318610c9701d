// SPDX-License-Identifier: MIT
// The kernels for weights that only the device knows (docs/rules.md, section 6). They take the
// plan, the distances and the decision of all n vectors, and apply the rule to those that
// participate.

#pragma once

#include <cuda_runtime_api.h>

#include <byzccl/rule.hpp>
#include <byzccl/rules/decision.hpp>
#include <byzccl/rules/share.hpp>
#include <cstddef>
#include <span>

#include "kernels/launch.hpp"

namespace byzccl::kernels {

/// Both arrays are in device memory.
struct CountedVotes {
  const double* weights = nullptr;  ///< [n] from count_votes()
  const Plan* plans = nullptr;      ///< [n + 1] by the number of vectors; ranks is 0 if invalid
};

/// Fills weights [ranks] with zeros, and entry `rank` with `weight`.
void cast_vote(double weight, int rank, int ranks, double* weights, cudaStream_t stream);

/// Writes counted [voters]: the weights in units of their lower median, at most `weight_cap`, and 0
/// for a voter that does not participate. Voter v has the sum of the `members` entries of `weights`
/// from v * members on, and participates if that is positive and finite.
void count_votes(const double* weights, std::span<const int> voters, int members, double weight_cap,
                 double* counted, cudaStream_t stream);

/// The weights [voters, members] of a job in which voter v belongs to subgroup v % subgroups.
struct SubgroupVotes {
  const double* weights = nullptr;
  int voters = 0;
  int members = 1;
  int subgroups = 1;
  int own = 0;
  double weight_cap = 1;
};

/// Like count_votes(), in every subgroup. It writes `counted` for the subgroup `own`, and
/// totals [subgroups] as rules::scale_share() takes them.
void count_subgroup_votes(const SubgroupVotes& votes, double* counted, double* totals,
                          cudaStream_t stream);

/// As rules::scale_share().
void scale_share(const double* totals, int subgroups, int own, rules::Share* share,
                 cudaStream_t stream);

/// As scale() in launch.hpp.
void scale_voters(const CountedVotes& votes, const Plan& plan, double* norms,
                  const rules::Decision& decision, cudaStream_t stream);

/// The bytes of scratch that centre_of_voters() needs, 8-byte aligned.
std::size_t centre_scratch_bytes(int n);

/// Writes centre [columns] for a rule that needs one: Plan::window over the columns of the vectors
/// that participate, or of all n if those are too few.
void centre_of_voters(const CountedVotes& votes, const Vectors& vectors, void* scratch,
                      void* centre, cudaStream_t stream);

/// The bytes of scratch that select_voters() needs in addition to those of select().
std::size_t voter_scratch_bytes(const Plan& plan);

/// As select(), apply_budget() and weigh() in launch.hpp, for a plan that takes weights. A vector
/// that does not participate gets zeros in the decision. If too few do, the decision fails closed.
void select_voters(const CountedVotes& votes, const Plan& plan, const rules::Distances& distances,
                   const rules::Decision& decision, void* scratch, cudaStream_t stream,
                   const rules::BudgetCall* budget = nullptr);

}  // namespace byzccl::kernels
