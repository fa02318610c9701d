// SPDX-License-Identifier: MIT
// Judges the replicas of the same parameters by their checksums, for Python and for C++ loops.
// docs/reference/threat_model.md lists the differences that are not overwritten.

#pragma once

#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/inspections/replica_outcome.hpp"
#include "torch_ext/csrc/replicas/measurements.hpp"

namespace byzccl::torch::replicas {

using Ranks = std::vector<int>;
using Keys = std::vector<std::string>;
using health::Unequal;
using Outcome = health::ReplicaOutcome;

/// What a rank reports about one parameter.
struct Row {
  std::string key;  ///< the same on the parameter's replicas
  std::string name;
  std::int64_t checksum = 0;
  Sketch sketch = {};
  /// The checksums of the tensors that optimizers keep for it.
  std::map<std::string, std::int64_t> state = {};
  /// The in-place operations since the replicas last agreed on it, if it may be overwritten.
  std::optional<std::int64_t> writes = std::nullopt;
  /// It is equal on replicas that have once had the same values, and have loaded no others since.
  std::int64_t origin = 0;
  /// Whether only its shape says that it has replicas (master_weights.hpp). Without a majority, it
  /// counts as each rank's own.
  bool is_master = false;
  std::int64_t gradient = 0;  ///< its checksum, if only that shows which ranks have stepped alike
  bool is_learnt = false;  ///< whether its key comes from its values, so that no rank may share it
};

struct Replica {
  std::vector<Row> rows = {};
  std::int64_t position = 0;  ///< equal on ranks that have taken the same steps
  /// Under Join, the checks since the last restart in which this replica equalled most.
  std::optional<std::int64_t> agreements = std::nullopt;
  /// The higher ranks that have reported the same. They must be faulty if and only if this one is.
  Ranks copies = {};
  std::string ruined = {};  ///< BufferScales::inspect(), if a repair may follow
};

/// Finds what differs, and what of that may be overwritten. It is the same on all ranks.
class ReplicaVote {
 public:
  /// Adds the result for one group of replicas to `out`. The `faulty` ranks have no vote.
  void judge(const std::map<int, Replica>& by_rank, const std::set<int>& faulty,
             Outcome& out) const;
  /// Takes these parts of a check's outcome, on every rank.
  void remember(Unequal unequal, const std::set<std::string>& split);

 private:
  Keys to_overwrite(const Replica& own, const Replica& usual, const Unequal& unequal,
                    bool is_faulty) const;

  Unequal last_unequal_;
  std::set<std::string> split_;
  bool is_settled_ = true;  // All replicas have been equal since a parameter last had no majority.
};

}  // namespace byzccl::torch::replicas
