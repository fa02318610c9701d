// SPDX-License-Identifier: MIT
// The process group that a Rendezvous forms.

#pragma once

#include <chrono>
#include <memory>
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

/// Adds a Gloo backend to a group that has none.
/// @throws TransportError
void connect_over_gloo(c10d::ProcessGroup& group, std::chrono::milliseconds timeout);

}  // namespace byzccl::torch
