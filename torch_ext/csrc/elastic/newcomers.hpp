// SPDX-License-Identifier: MIT
// Detects lost processes of a job that have been restarted and want to rejoin.

#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Polls the store for processes that want to join. Each keeps changing the value of its heartbeat
/// key, so the stale value of a process that has died does not count.
class Newcomers {
 public:
  Newcomers(Job job, std::chrono::milliseconds limit)
      : job_(std::move(job)), store_(job_.store, limit) {}

  int job_size() const { return job_.size; }
  /// Returns this rank's vote: [job size], with 1 for each process that wants to join, otherwise 0.
  /// @param left  the surviving ranks of the group
  at::Tensor look(const std::vector<int>& left);
  /// Returns the processes that most ranks voted for. `votes` is the median of all votes.
  static std::vector<int> agreed(const at::Tensor& votes);

 private:
  struct Word {
    std::string text;
    Deadline changed{};
  };

  void read(int rank, Deadline now);

  const Job job_;
  TimedStore store_;
  std::map<int, Word> words_;  ///< the last heartbeat of each process
  Deadline next_look_{};
};

}  // namespace byzccl::torch
