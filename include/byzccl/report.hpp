// SPDX-License-Identifier: MIT
// The report of one reduction.

#pragma once

#include <cstdint>
#include <string>
#include <vector>

namespace byzccl {

/// One phase of a reduction and the seconds that this rank spent in it.
struct Phase {
  std::string name;  ///< "headers", "exchange", "distances", "select", "combine", "gather"
  double seconds = 0;
};

/// One stretch of a phase, in seconds of std::chrono::steady_clock, so comparable among processes
/// of one machine. Phases may overlap: distances are added up while vectors travel.
struct Span {
  std::string phase;  ///< as Phase::name
  int add = -1;       ///< the add that it belongs to, from 0; -1: all of them
  double begin = 0;
  double end = 0;
};

/// Ranks that had another result than the rest, and got the right one (`integrity`).
struct Healed {
  int owner = -1;          ///< it was the shard that this rank combines; -1: all of it (`ring`)
  std::vector<int> ranks;  ///< ascending

  friend bool operator==(const Healed&, const Healed&) = default;
};

struct Report {
  std::string rule;       ///< canonical text
  std::string algorithm;  ///< "local", "sharded", "ring" or "sketched"
  bool fused = false;     ///< as one kernel on each rank, without messages
  int n = 0;
  /// Vectors that the rule was given, ascending. The others have weight 0, NaN for any other
  /// number, and are in none of the lists below.
  std::vector<int> participating;
  std::int64_t d = 0;             ///< columns over all adds
  std::int64_t step = 0;          ///< exchanges that this communicator had finished before
  bool failed = false;            ///< failed closed: the output is NaN in every coordinate
  std::string failure;            ///< the reason in words; empty if not failed
  double typical_reach = 0;       ///< M; 0 for rules without distances
  std::vector<double> weights;    ///< [n] net share of each vector; empty for column rules without
                                  ///< pre-aggregation
  double previous_weight = 0;     ///< share of the previous output; 0 for rules without one
  std::vector<double> scores;     ///< [n]; empty for rules without distances
  std::vector<double> reach;      ///< [n]; empty for rules without distances
  std::vector<double> distances;  ///< D [n, n] squared; empty for rules without distances
  std::vector<int> broken;        ///< broken rows, ascending
  std::vector<int> flagged;       ///< outliers of guarded_mean and clipped_mean, and broken rows
  std::int64_t nan_columns = 0;  ///< columns that are NaN although the rule did not fail: more than
                                 ///< f values are not finite, or no row is left. -1: a rank sent an
                                 ///< impossible count (on a device only)
  std::vector<Healed> healed;    ///< by owner; empty if all ranks had the same, as they should
  std::int64_t bytes_sent = 0;   ///< by this rank, headers included
  std::vector<double> waits;  ///< [n] seconds that this rank waited for each. Of several that are
                              ///< late only one counts. Nothing waits for messages between
                              ///< devices. Empty for a local aggregate
  std::vector<Phase> phases;
  std::vector<Span> spans;  ///< of a collective: by phase, then by time
  bool enforced = true;     ///< if false, the result is the plain mean, whatever the weights say
  /// Above 1, the n vectors are those of voters, and only `waits` and `norms` are by rank.
  int ranks_per_voter = 1;
  /// [n ranks_per_voter] the Euclidean norm of each rank's vector, +inf if it is not finite. It is
  /// empty unless the algorithm, the rule or `ranks_per_voter` measures norms anyway.
  std::vector<double> norms;
  /// The vectors that are known to be exactly zero, ascending: from `norms`, from
  /// Ballot::finds_zeros, or from explain() on the CPU. A voter is listed if one of its ranks is.
  std::vector<int> zeros;
};

}  // namespace byzccl
