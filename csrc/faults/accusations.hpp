// SPDX-License-Identifier: MIT
// Accusations of protocol violations. Up to f ranks could accuse anybody, so unless there are
// more, an accuser is blamed with the accused. All functions are pure.

#pragma once

#include <string>
#include <vector>

#include "csrc/faults/fault_report.hpp"

namespace byzccl::collective {

/// A claim that `peers` broke the protocol or contradict each other: at least one is malicious.
struct Accusation {
  std::vector<int> peers;   ///< ascending
  std::vector<int> by;      ///< the accusers, ascending
  std::string explanation;  ///< the first accuser's description
  /// Whether the accusers belong to more than f voters. The ranks of one voter trust each other, so
  /// they count as a single accuser.
  bool is_confirmed = false;

  /// The ranks of which at least one is to blame, ascending: the peers, and the first accuser
  /// unless the accusation is confirmed.
  std::vector<int> suspects() const;
  /// Whether this accusation justifies blaming `rank` in a verdict that blames `named`.
  bool explains(int rank, const std::vector<int>& named) const;
};

/// The accusations in the reports, sorted by fewest suspects and then by most accusers.
///
/// A rank that reports a contradiction between itself and one peer accuses that peer. If more than
/// f voters accuse a rank, one of them is honest, so there is a confirmed accusation of it alone.
std::vector<Accusation> accusations_in(const Statements& words);

/// Whether no accused rank has enough accusers to be blamed alone, but one may still get them from
/// the ranks among n that have not reported.
bool may_single_out(const Statements& words, int n);

}  // namespace byzccl::collective
