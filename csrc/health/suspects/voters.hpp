// SPDX-License-Identifier: MIT
// The voters whose gradients a rule compares: ranks, or groups of several ranks.

#pragma once

#include <byzccl/health.hpp>
#include <functional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/ranks.hpp"

namespace byzccl::health {

/// A row is the number of a voter in the job. With subgroups, a report has only some rows.
struct Voters {
  Ranks ranks;                ///< the processes behind the rows
  std::string kind = "rank";  ///< as in RankRecord
  /// It may have to ask the store. The host of several ranks is like "ranks 0 to 7 on node-17".
  std::function<Machine(int row)> machine = nullptr;
  /// Returns the rows without which training has continued.
  std::function<std::set<int>()> lost = [] { return std::set<int>(); };
  /// Whether ranks may have run out of data under Join.
  std::function<bool()> may_join = [] { return false; };
  double momentum = 0;        ///< that of the vectors that the voters send
  bool lists_devices = true;  ///< whether `ranks` knows its machines apart from those of the rows

  int size() const { return ranks.size() / ranks.per_row; }
  int own() const { return ranks.own / ranks.per_row; }
  /// Returns the rows of this process's subgroup, in the order of its reports.
  std::vector<int> compared() const;
  /// Returns the ranks that share a row.
  std::vector<int> ranks_of(int row) const;
};

/// Returns the voters of a job without shards: its ranks, or groups of `ranks.per_row` of them.
/// @param lost_ranks  returns the ranks without which training has continued; it may be null
Voters voters_of(const Ranks& ranks, double momentum = 0,
                 std::function<std::vector<int>()> lost_ranks = nullptr);

}  // namespace byzccl::health
