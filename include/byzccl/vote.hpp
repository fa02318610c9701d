// SPDX-License-Identifier: MIT
// Which vectors take part in a reduction, and how much each counts (docs/rules.md, section 6).

#pragma once

#include <byzccl/dtype.hpp>
#include <byzccl/history_filter.hpp>
#include <byzccl/step_budget.hpp>
#include <cstdint>
#include <memory>
#include <optional>
#include <vector>

namespace byzccl {

/// The participation and weight of one vector.
struct Vote {
  /// If false, the rule never sees the vector. Use it for a rank without data, for example.
  bool participates = true;
  /// The number of samples or tokens that the vector averages, finite and non-negative. A vector of
  /// weight 0 does not participate. Without weights all vectors count equally. Either all
  /// participating vectors have a weight or none does.
  std::optional<double> weight = std::nullopt;

  /// Whether the rule sees the vector.
  bool counts() const { return participates && weight != 0; }
};

/// The default of weight_cap: a weight counts as at most this many times the lower median of the
/// participating weights.
inline constexpr double kWeightCap = 2;

/// The range of Ballot::ceiling.
inline constexpr double kLowestCeiling = 10;
inline constexpr double kHighestCeiling = 1e15;

/// The number and type of a bucket's elements.
struct BucketShape {
  std::int64_t d = 0;
  DType dtype = DType::kFloat32;

  bool operator==(const BucketShape&) const = default;
};

/// What a rank passes to one collective reduction in addition to its vector.
struct Ballot {
  Vote vote = {};                  ///< for its own vector
  double weight_cap = kWeightCap;  ///< at least 1; the same on all ranks
  /// Ranks that are known to be Byzantine; the same on all ranks. Their vectors do not participate,
  /// and each of them is one of the f that the rule tolerates. With `ranks_per_voter` they are
  /// voters.
  std::vector<int> ignored = {};
  /// If false, the result is the plain mean, and the report says what the rule would have done. It
  /// is the same on all ranks.
  bool enforce = true;
  /// If true, a communicator with `Algorithm::kSketched` runs this reduction as `kSharded`, which
  /// supports every rule and rounds as aggregate() does. It is the same on all ranks.
  bool exact = false;
  /// If true, this rank reports to the others when its vector is exactly zero (Report::zeros). The
  /// search ends at the first non-zero value. Vectors on a CUDA device are not searched.
  bool finds_zeros = false;
  /// If true, f is at most what the participating vectors allow for a majority. One or two then get
  /// their plain mean from most rules, instead of an error. If only one of two is finite,
  /// clipped_mean returns that one (docs/rules.md, section 6). It is the same on all ranks.
  bool lowers_f = false;
  /// The budget of the training step to which this reduction belongs. If it is null, an Exchange
  /// that decides per bucket is one step, with a budget that the communicator keeps.
  std::shared_ptr<StepBudget> budget = nullptr;
  /// If true, that budget widens for outliers that several ranks show, as they do with rare
  /// samples. It is the same on all ranks.
  bool widens = false;
  /// The filter in front of the rule, on all ranks or on none. It excludes plans, and keeps the
  /// reduction from being fused. With `Algorithm::kSketched` it trusts the ranks' own sketches.
  std::shared_ptr<HistoryFilter> history = nullptr;
  /// The buckets that an Exchange will get, in order, if they are known. Other buckets are then a
  /// usage error. If all ranks announce the same, they may agree on them and verify them together.
  /// For a reduce_scatter on a device, or a single call with `parts`, it predicts this call and the
  /// next ones, which then share the first one's header and votes.
  /// Other single calls ignore it, and results do not depend on it otherwise.
  std::vector<BucketShape> layout = {};
  /// If true, a reduce_scatter may overwrite all of its input. With `Algorithm::kSketched` on a
  /// device, that saves a copy of it. No result depends on it, and it may differ between ranks.
  bool discards_input = false;
  /// If true, the ranks check that they have the same result, and under `Algorithm::kSketched` that
  /// it is the weighted sum of their vectors. With `enforce`, they replace a harmful result by
  /// zeros, so read Report::check. It is the same on all ranks. It has no effect with `integrity`,
  /// which has its own checks, or on a reduce_scatter by another algorithm. If it is false,
  /// CommunicatorOptions::tests_results applies.
  bool checks_result = false;
  /// If true, a result that is not finite is replaced by zeros, unless `enforce` is false. Leave it
  /// off if a loss scaler needs to see overflows. It is the same on all ranks.
  bool discards_non_finite = false;
  /// A budget that widens, and a history filter, learn to accept outliers that several ranks show,
  /// up to this many times the usual distance. Without a value, the ceiling begins at 500 and rises
  /// if the mean lacks those outliers (docs/rules.md, section 10). It is from kLowestCeiling to
  /// kHighestCeiling, and the same on all ranks.
  std::optional<double> ceiling = std::nullopt;
  /// Under CommunicatorOptions::prefers_plans, set it on all ranks if any of them may stay out of
  /// this call. The call then has no plan, with which the devices would launch without asking.
  bool may_abstain = false;
};

}  // namespace byzccl
