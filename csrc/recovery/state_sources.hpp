// SPDX-License-Identifier: MIT
// Decides which processes of a new group provide the model, the optimizer's state and the step.
// These are pure functions without torch.

#pragma once

#include <cstdint>
#include <map>
#include <vector>

namespace byzccl::recovery {

/// What a process reports about itself when it asks to join. A malicious one may report anything.
struct Claim {
  std::int64_t step = 0;
  /// Its state comes from an earlier group of this job. False after a restart.
  bool is_survivor = false;
};

/// Claims by rank in the job.
using Claims = std::map<int, Claim>;

bool has_survivor(const Claims& claims);

/// Whether a group can be formed without waiting for absent processes. That takes more than half of
/// the job at the latest step or the one before it. Every group that trained had more than half of
/// the job, so no absent process can hold a later committed step.
bool has_quorum(const Claims& claims, int job_size);

/// The ranks of the job that vote on the state, ascending. The others take the result.
///
/// Without survivors the job is starting, and all vote. Otherwise the candidates are the survivors
/// and any restarted process that has loaded a later step than theirs. Those at the candidates'
/// upper median step vote, so one process cannot overrule two that agree.
///
/// @throws DriftError if that could discard progress: a candidate is more than one step ahead of
///         voters that are at most half of the job, or the job would start from step 0 although two
///         processes agree on a later step
std::vector<int> state_sources(const Claims& claims, int job_size);

}  // namespace byzccl::recovery
