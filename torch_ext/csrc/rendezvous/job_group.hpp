// SPDX-License-Identifier: MIT
// The process group that a Rendezvous forms.

#pragma once

#include <chrono>
#include <memory>
#include <utility>
#include <vector>

#include "torch_ext/csrc/byzccl_reducer.hpp"

namespace byzccl::torch {

/// Knows its job, so that survive() lets its communicators see who comes back.
class JobGroup final : public c10d::ProcessGroup {
 public:
  JobGroup(const c10::intrusive_ptr<c10d::Store>& store, int rank, int size, Job whose)
      : c10d::ProcessGroup(store, rank, size), job(std::move(whose)) {}

  const Job job;
  /// Those that survive() was called for. They are kept: a program lets go of its replica before
  /// it joins the next group, and they know who will be there.
  std::vector<std::shared_ptr<Communicator>> communicators;
};

/// Gives a group without a backend one over Gloo. @throws TransportError
void connect_over_gloo(c10d::ProcessGroup& group, std::chrono::milliseconds timeout);

}  // namespace byzccl::torch
