// SPDX-License-Identifier: MIT
// The surviving ranks of a communicator, and the mapping between their old and new numbers.

#pragma once

#include <string>
#include <vector>

#include "byzccl/error.hpp"
#include "byzccl/report.hpp"
#include "byzccl/vote.hpp"
#include "csrc/base/rank_lists.hpp"

namespace byzccl::recovery {

using byzccl::listed;

/// The core renumbers the surviving ranks from 0, while callers keep using the original numbers.
struct Members {
  int size = 0;             ///< the original number of ranks
  std::vector<int> ranks;   ///< the surviving ranks, ascending
  int ranks_per_voter = 1;  ///< All ranks of a voter survive, or none does.

  /// A group that has lost no rank.
  static Members all(int size);

  bool are_all() const { return static_cast<int>(ranks.size()) == size; }
  std::vector<int> lost() const;

  /// The surviving voters, each of which stands for one rank.
  Members voters() const;

  /// Translates the ballot to the core's numbers. Lost voters are dropped from `ignored`.
  Ballot for_core(Ballot ballot) const;
  /// Translates the report to the original numbers. Lost ranks do not participate.
  Report for_callers(Report report) const;
  /// Translates the suspects. The text has the job's ranks already.
  TransportError for_callers(const TransportError& error) const;

 private:
  std::vector<int> named(std::vector<int> numbers) const;
  /// Moves each value to its rank's original number, unless there are none. Lost ranks get `lost`.
  void spread(std::vector<double>& values, double lost) const;
};

}  // namespace byzccl::recovery
