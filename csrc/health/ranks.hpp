// SPDX-License-Identifier: MIT
// The processes that check each other, and the names of their hosts.

#pragma once

#include <byzccl/health.hpp>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/json.hpp"

namespace byzccl::health {

/// A rank is an index into `job_ranks`.
struct Ranks {
  std::vector<int> job_ranks;
  int own = 0;
  /// It may have to ask the store, so a healthy step must not call it for every rank.
  std::function<Machine(int rank)> machine;
  /// Returns the lowest rank that is not lost.
  std::function<int()> lowest = [] { return 0; };
  int per_row = 1;    ///< So many ranks share a vote, and thus a row of the run log.
  int subgroups = 1;  ///< Row r is in the subgroup r % subgroups, and only that sees its outliers.

  int size() const { return static_cast<int>(job_ranks.size()); }
  int own_job_rank() const { return job_ranks.at(own); }
  /// Whether this process warns and writes files for all.
  bool speaks() const { return own == lowest(); }
  /// Whether this is the first process of a subgroup in which none speaks().
  bool speaks_for_subgroup() const;
  /// Returns a text such as "rank 2 (node-17), rank 5 (node-18)", or "all ranks".
  std::string name(const std::vector<int>& ranks) const;
  /// Returns nothing for a process that is not one of these.
  std::optional<int> row_of(int job_rank) const;
};

/// Returns the scheduler's name for this node, or an empty text if the environment has none.
std::string given_node_name();
/// Whether this is a pod of Kubernetes that was not told the name of its node.
bool is_unknown_node();

/// A Machine is the array [host, gpu].
void to_json(Json& json, const Machine& machine);
void from_json(const Json& json, Machine& machine);
/// Returns the object {"host": ..., "gpu": ...}, as the start entry of a run log has it.
Json fields_of(const Machine& machine);

}  // namespace byzccl::health
