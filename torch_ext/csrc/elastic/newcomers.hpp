// SPDX-License-Identifier: MIT
// Ranks of a job that were lost, have been started anew, and want to join the others.

#pragma once

#include <ATen/core/Tensor.h>

#include <map>
#include <string>
#include <vector>

#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/store/timed_store.hpp"

namespace byzccl::torch {

/// Looks on the store which ranks want to join. One that does writes another value to its key again
/// and again: the word of a process that has died meanwhile does not count.
class Newcomers {
 public:
  Newcomers(Job job, std::chrono::milliseconds limit)
      : job_(std::move(job)), store_(job_.store, limit) {}

  int job_size() const { return job_.size; }
  /// A vote: [size of the job] with 1 for each rank that wants to join, and 0 for all others.
  /// @param left  the ranks of the group that are there
  at::Tensor look(const std::vector<int>& left);
  /// The ranks of the job that most votes are for, if `votes` is the median of all.
  static std::vector<int> agreed(const at::Tensor& votes);

 private:
  struct Word {
    std::string text;
    Deadline changed{};
  };

  void read(int rank, Deadline now);

  const Job job_;
  TimedStore store_;
  std::map<int, Word> words_;  ///< by rank of the job
  Deadline next_look_{};
};

}  // namespace byzccl::torch
