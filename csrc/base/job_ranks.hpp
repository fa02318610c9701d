// SPDX-License-Identifier: MIT
// The numbers by which errors and warnings call the ranks of a group.

#pragma once

#include <byzccl/error.hpp>
#include <iterator>
#include <utility>
#include <vector>

namespace byzccl {

/// Maps the ranks of a group to those of the job, as CommunicatorOptions::job_ranks does. The
/// protocols use only the group's ranks, and the text of a message has only the job's.
class JobRanks {
 public:
  JobRanks() = default;
  explicit JobRanks(std::vector<int> by_rank) : by_rank_(std::move(by_rank)) {}

  /// @throws InvalidArgument if the numbers are for a group of another size
  void check_size(int size) const {
    BYZCCL_CHECK(by_rank_.empty() || std::ssize(by_rank_) == size, "job_ranks must have ", size,
                 " entries, got ", by_rank_.size());
  }

  /// A number outside the group, which a malicious rank may have sent, stays as it is.
  int of(int rank) const {
    return rank >= 0 && rank < std::ssize(by_rank_) ? by_rank_[rank] : rank;
  }
  std::vector<int> of_each(std::vector<int> ranks) const {
    for (int& rank : ranks) rank = of(rank);
    return ranks;
  }

 private:
  std::vector<int> by_rank_;
};

}  // namespace byzccl
