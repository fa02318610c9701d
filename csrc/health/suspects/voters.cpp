// SPDX-License-Identifier: MIT
#include "csrc/health/suspects/voters.hpp"

#include <algorithm>
#include <numeric>
#include <utility>

#include "csrc/health/messages.hpp"

namespace byzccl::health {
namespace {

/// Describes a voter of several ranks.
Machine machine_of_voter(const Ranks& ranks, int row) {
  const int first = row * ranks.per_row;
  std::vector<std::string> hosts;
  std::vector<std::string> numbers;
  bool are_consecutive = true;
  for (int place = 0; place < ranks.per_row; ++place) {
    const int job_rank = ranks.job_ranks.at(first + place);
    numbers.push_back(std::to_string(job_rank));
    are_consecutive = are_consecutive && job_rank == ranks.job_ranks[first] + place;
    std::string host = ranks.machine(first + place).host;
    if (!std::ranges::contains(hosts, host)) hosts.push_back(std::move(host));
  }
  const std::string shown =
      are_consecutive ? numbers.front() + " to " + numbers.back() : join(numbers, ", ");
  return {"ranks " + shown + " on " + join(hosts, ", ")};
}

}  // namespace

std::vector<int> Voters::compared() const {
  std::vector<int> rows;
  for (int row = own() % ranks.subgroups; row < size(); row += ranks.subgroups) rows.push_back(row);
  return rows;
}

std::vector<int> Voters::ranks_of(int row) const {
  std::vector<int> members(ranks.per_row);
  std::ranges::iota(members, row * ranks.per_row);
  return members;
}

Voters voters_of(const Ranks& ranks, double momentum,
                 std::function<std::vector<int>()> lost_ranks) {
  Voters voters{.ranks = ranks, .machine = ranks.machine, .momentum = momentum};
  if (ranks.per_row > 1) {
    voters.kind = "voter";
    voters.machine = [ranks](int row) { return machine_of_voter(ranks, row); };
  }
  if (lost_ranks) {
    voters.lost = [lost = std::move(lost_ranks), width = ranks.per_row] {
      std::set<int> rows;
      for (const int rank : lost()) rows.insert(rank / width);
      return rows;
    };
  }
  return voters;
}

}  // namespace byzccl::health
