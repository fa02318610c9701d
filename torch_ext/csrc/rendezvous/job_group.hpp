// SPDX-License-Identifier: MIT
// The process group that a Rendezvous forms, and the store prefixes of any process group.

#pragma once

#include <chrono>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// A process group that knows its job, so that survive() can detect rejoining processes.
class JobGroup final : public c10d::ProcessGroup {
 public:
  JobGroup(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, Job whose)
      : c10d::ProcessGroup(store, rank, size), job(std::move(whose)) {}

  const Job job;
  /// The communicators for which survive() was called. The group keeps them because they know the
  /// next group's members, and a program destroys its replica before it joins that group.
  std::vector<std::shared_ptr<Communicator>> communicators;
};

/// Returns the group's `store` under "<prefix>/<count>", where the count is the number of earlier
/// calls with this group and prefix. Ranks that make their calls in the same order get the same
/// keys. The count belongs to the group object and not to its name, because a restarted rank has
/// not seen the earlier groups of that name.
c10::intrusive_ptr<c10d::Store> next_store(const c10::intrusive_ptr<c10d::ProcessGroup>& group,
                                           const c10::intrusive_ptr<c10d::Store>& store,
                                           const std::string& prefix);

/// Adds a Gloo backend to a group that has none.
/// @throws TransportError
void connect_over_gloo(c10d::ProcessGroup& group, std::chrono::milliseconds timeout);

}  // namespace byzccl::torch
