// SPDX-License-Identifier: MIT
// The division of more voters than a rule takes into subgroups (docs/reference/tuning.md).
// With 11 voters and 3 subgroups, each column is a subgroup:
//
//   row 0:  0  1  2
//   row 1:  3  4  5
//   row 2:  6  7  8
//           9 10       The last row also takes the remainder.
//
// A host sends messages only within its row and its column. A Report describes the voters of the
// caller's subgroup, whereas Ballot::ignored numbers all voters. Calls need Ballot::lowers_f.

#pragma once

#include <algorithm>
#include <byzccl/options.hpp>
#include <vector>

namespace byzccl {

/// Returns 1 for as many voters as a rule takes, and otherwise so many that none has more than 64.
/// The environment variable BYZCCL_SUBGROUP_VOTERS replaces both limits.
/// @throws InvalidArgument if that variable is invalid
int count_subgroups(int voters);

struct SubgroupLayout {
  int voters = 1;
  int subgroups = 1;

  int subgroup_of(int voter) const { return voter % subgroups; }
  /// The voter's index in the reports of its subgroup.
  int place_of(int voter) const { return voter / subgroups; }
  int size_of(int subgroup) const { return (voters - subgroup + subgroups - 1) / subgroups; }

  /// It is also the size of the smallest subgroup.
  int rows() const { return voters / subgroups; }
  int first_in_row(int voter) const { return std::min(place_of(voter), rows() - 1) * subgroups; }
  int row_size(int voter) const {
    return subgroups + (place_of(voter) >= rows() - 1 ? voters % subgroups : 0);
  }

  /// Returns all voters as a cycle in which neighbours share a row or a column. Most of them are
  /// consecutive, and so usually on the same node.
  std::vector<int> ring_order() const;
};

/// The layout of a communicator with so many ranks. Only `sketched` has several subgroups.
SubgroupLayout subgroups_of(const CommunicatorOptions& options, int ranks);

}  // namespace byzccl
