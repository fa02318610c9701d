// SPDX-License-Identifier: MIT
// What byzccl records for a process group: its elastic job, and the store prefixes it has used.

#pragma once

#include <functional>
#include <memory>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// Links a process group to the job whose Rendezvous has formed it.
struct JobGroup {
  Job job;
  /// The communicators of survive(communicator, group). They are kept because they know the next
  /// group's members, and a program destroys its replica before it joins that group.
  std::vector<std::shared_ptr<Communicator>> communicators = {};
  /// Tells a C++ Rendezvous the ranks_per_voter of a new communicator. It may be null.
  std::function<void(int)> add_voters = nullptr;
};

/// Records the job of `group`, so that survive() can detect rejoining processes. The caller owns
/// `link`, because the record outlives the group and must not keep the job's store open.
void set_job(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
             const std::shared_ptr<JobGroup>& link);

/// Returns what set_job() has recorded, or null.
std::shared_ptr<JobGroup> job_of(const c10::intrusive_ptr<c10d::ProcessGroup>& group);

/// Returns the group's `store` under "<prefix>/<count>", where the count is the number of earlier
/// calls with this group and prefix. Ranks that make their calls in the same order get the same
/// keys. The count belongs to the group object and not to its name, because a restarted rank has
/// not seen the earlier groups of that name.
c10::intrusive_ptr<c10d::Store> next_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                           const c10::intrusive_ptr<c10d::Store>& store,
                                           const std::string& prefix);

}  // namespace byzccl::torch
