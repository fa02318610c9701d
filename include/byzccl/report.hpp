// SPDX-License-Identifier: MIT
// The report of one reduction.

#pragma once

#include <byzccl/checked_result.hpp>
#include <cstdint>
#include <string>
#include <vector>

namespace byzccl {

/// One phase of a reduction and the seconds that this rank spent in it.
struct Phase {
  std::string name;  ///< "headers", "exchange", "distances", "select", "combine", "gather"
  double seconds = 0;
};

/// One time interval of a phase, in seconds of std::chrono::steady_clock, which is comparable among
/// the processes of one machine. Phases may overlap: distances are summed while vectors are in
/// flight.
struct Span {
  std::string phase;  ///< as Phase::name
  int add = -1;       ///< index of the bucket, from 0; -1: all buckets
  double begin = 0;
  double end = 0;
};

/// Ranks whose result differed from the others' and was repaired (see `integrity`).
struct Healed {
  int owner = -1;          ///< owner of the affected shard; -1: the result has no owners
  std::vector<int> ranks;  ///< ascending

  friend bool operator==(const Healed&, const Healed&) = default;
};

/// What guarded_mean or clipped_mean measured and decided in one bucket. The fields are as in
/// Report.
struct BucketReport {
  std::int64_t d = 0;
  double typical_reach = 0;
  std::vector<double> reach = {};
  std::vector<double> norms = {};  ///< [n]; empty if they are not measured
  std::vector<int> flagged = {};
};

struct Report {
  std::string rule;       ///< canonical text
  std::string algorithm;  ///< "local", "sharded", "ring" or "sketched"
  bool fused = false;     ///< ran as one fused kernel on each rank
  int n = 0;
  /// The indices of the vectors that the rule was given, ascending. The other vectors have weight
  /// 0, have NaN for every other statistic, and appear in none of the lists below.
  std::vector<int> participating;
  std::int64_t d = 0;        ///< total columns of all buckets
  std::int64_t step = 0;     ///< exchanges that this communicator had finished before
  bool failed = false;       ///< failed closed: the output is NaN in every coordinate
  std::string failure;       ///< the reason as text; empty unless failed
  double typical_reach = 0;  ///< M, the (n-f)-th smallest reach; 0 without distances
  /// [n] Each vector's share of the result. Empty for coordinate-wise rules without
  /// pre-aggregation.
  std::vector<double> weights;
  double previous_weight = 0;     ///< share of the previous output; 0 for rules without one
  std::vector<double> scores;     ///< [n]; empty for rules without distances
  std::vector<double> reach;      ///< [n]; empty for rules without distances
  std::vector<double> distances;  ///< D [n, n] squared; empty for rules without distances
  std::vector<int> broken;        ///< broken rows, ascending
  std::vector<int> flagged;       ///< outliers of guarded_mean and clipped_mean, and broken rows
  /// The number of columns that are NaN although the rule did not fail, because more than f values
  /// are not finite or no row is left. -1 means that a rank sent an impossible count (only on a
  /// device).
  std::int64_t nan_columns = 0;
  std::vector<Healed> healed;   ///< repairs, by owner; empty if all ranks agreed
  std::int64_t bytes_sent = 0;  ///< by this rank, headers included
  /// [n] Seconds that this rank waited for each rank. If several are late at once, only one of them
  /// is charged. Messages between devices cause no waits. Empty for a local aggregate.
  std::vector<double> waits;
  std::vector<Phase> phases;
  std::vector<Span> spans;  ///< collectives only; sorted by phase, then by time
  bool enforced = true;     ///< if false, the result is the plain mean, whatever the weights say
  /// If above 1, the n vectors belong to voters, and only `waits` and `norms` are indexed by rank.
  int ranks_per_voter = 1;
  /// [n ranks_per_voter] the Euclidean norm of each rank's vector, +inf if it is not finite. It is
  /// empty unless the algorithm, the rule or `ranks_per_voter` measures norms anyway.
  std::vector<double> norms;
  /// The vectors that are known to be exactly zero, ascending: from `norms`, from
  /// Ballot::finds_zeros, or from explain() on the CPU. A voter is listed if one of its ranks is.
  std::vector<int> zeros;
  bool planned = false;  ///< ran without headers between the hosts (CommunicatorOptions::planned)

  // The next four are filled only if a StepBudget applied.

  std::vector<BucketReport> buckets;  ///< one for each decision
  std::vector<double> step_reach;     ///< [n] what each vector has spent in this step so far
  double typical_step_reach = 0;      ///< the budget is the rule's threshold times this
  /// The largest factor on that budget by which an outlier has passed in this step so far. It is 1
  /// if none has needed one, and 0 without Ballot::widens.
  double widening = 0;

  /// The vectors that a HistoryFilter has left out, ascending. They participate, and are flagged.
  /// Those that it has clipped are only flagged.
  std::vector<int> filtered;
  /// The filter's limit L on a reach, in typical ones (docs/rules.md, section 11). It is 0 without
  /// a filter, and if the reduction has failed closed.
  double filter_limit = 0;
  /// Whether the filter could not tell bad vectors from honest ones, as on skewed data, so that the
  /// rule has run on all of them.
  bool filter_stood_aside = false;

  /// What Ballot::checks_result has found. If the ranks' decisions differ, the report has no
  /// weights, distances, norms or outliers.
  CheckedResult check;

  /// The finite outliers of this step so far that are above the ceiling for rare samples,
  /// ascending. It omits those for which the ceiling may still rise (docs/rules.md, section 10).
  std::vector<int> above_ceiling;
  /// That ceiling, as a reach of the whole step. It is 0 without Ballot::widens or a filter.
  double ceiling_reach = 0;
};

}  // namespace byzccl
