// SPDX-License-Identifier: MIT
// Detects wait-for cycles ("circles") among ranks. No protocol of this library contains such a
// cycle, so one of its ranks withholds a message, or a link between two of them has lost one. All
// functions are pure.

#pragma once

#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

struct Circle {
  std::vector<int> ranks;  ///< lowest first; each waits for the next, the last for the first

  /// The ranks of the cycle, ascending. Empty if there are more than three: stalling must not let a
  /// malicious rank get more honest ranks blamed than a false accusation would.
  std::vector<int> suspects() const;
};

/// The wait-for cycles, shortest first. A rank counts only if it was stuck when it failed or is
/// still stuck, and only before any verdict. Getting stuck takes longer than the time from the
/// first report to the verdict, so all ranks of a cycle were waiting at the same time.
std::vector<Circle> circles_in(const Statements& words);

/// "rank 0 waits for rank 3, and rank 3 for rank 0: ..."
std::string explain(const Circle& circle, const JobRanks& job_ranks);

}  // namespace byzccl::collective
