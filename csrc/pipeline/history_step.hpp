// SPDX-License-Identifier: MIT
// Connects one reduction to a HistoryFilter. docs/rules.md, section 11, defines the filter.

#pragma once

#include <byzccl/history_filter.hpp>
#include <byzccl/report.hpp>
#include <cstdint>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "csrc/device/device.hpp"
#include "csrc/pipeline/votes.hpp"

namespace byzccl {

class SelectionPeers;  // registered_selection.hpp

struct HistoryRecord;

/// What the filter has decided.
struct Filtered {
  Plan plan;    ///< for the remaining voters
  Votes votes;  ///< the remaining voters, whose weights include the clipping
  /// The distances and reaches of all voters, and the filter's fields. `flagged` lists the voters
  /// that are clipped.
  Report before;
  bool keeps_rule = true;  ///< The rule runs on all voters, as it would without a filter.

  /// Completes a report that describes only the remaining voters.
  void describe(Report& report) const;
};

/// A reduction sketches the columns that this rank holds, measures the voters' distances,
/// merges the ranks' records, and then decides. A record is what one rank knows of earlier steps.
/// The decision depends only on the distances and the merged record, so all ranks make the same one
/// even if their filters differ, as they may after a loss.
class HistoryStep {
 public:
  /// @param plan     that of `rule` for `votes`
  /// @param ignored  as in byzccl::plan()
  /// @param ceiling  as in Ballot
  HistoryStep(HistoryFilter& filter, const Rule& rule, const Plan& plan, Votes votes, int ignored,
              std::optional<double> ceiling = std::nullopt);

  const Votes& votes() const { return votes_; }
  /// The plan by which to measure the distances that decide() takes.
  const Plan& measuring() const { return measuring_; }

  /// Sketches some columns of one bucket, from `first` on. @param rows  those of the voters
  void sketch(Device& device, const Rows& rows, int bucket, std::int64_t first);
  void forget_sketches() { sketches_.reset(); }
  /// Takes the size of the vectors. Returns true once, when it has changed so often that the filter
  /// must be serving several tensors.
  bool proves_shared(std::int64_t columns);
  /// Returns this rank's record. @param shards  among how many ranks the columns are divided
  std::vector<double> record(int shards) const;

  enum class Columns : std::uint8_t { kSame, kDisjoint };
  /// Merges the untrusted `records` of several ranks, which follow each other, into one.
  std::vector<double> merge(std::span<const double> records, Columns columns) const;

  /// Decides, and adds this step to the history. The device must have finished the sketches.
  /// @param pairs  the squared distances of the voters and of zero, by rules::pair_index
  /// @param dtype, peers  as in byzccl::decide()
  /// @return null if the distances are not finite, and the rule is to run on all voters
  std::shared_ptr<const Filtered> decide(std::span<const double> pairs, DType dtype,
                                         std::vector<double> merged, Device& device,
                                         SelectionPeers* peers = nullptr);

 private:
  struct Judgement;

  double share(int place) const;
  double typical(std::span<const double> values) const;
  bool mark_biased(HistoryRecord& record) const;
  Judgement judge(const Report& present, HistoryRecord& record) const;
  void admit_rare(const Report& present, HistoryRecord& record, Judgement& judgement) const;
  Filtered apply(const Judgement& judgement, Report present) const;
  std::vector<double> influences(const Judgement& judgement, const Filtered& filtered, DType dtype,
                                 const HistoryRecord& record, SelectionPeers* peers) const;
  void advance_record(const Report& present, HistoryRecord& record) const;
  void find_first_scale(const Report& present, HistoryRecord& record) const;
  void advance_histories(const Report& present, const Judgement& judgement,
                         std::span<const double> influences, const HistoryRecord& record,
                         Device& device);

  HistoryFilter::State& state_;
  const Rule rule_;
  const bool averages_;  // On IID data, the plain mean replaces the rule.
  const Votes votes_;
  const int ignored_;
  const double ceiling_;  // the square of Ballot::ceiling, or 0
  const double highest_peak_;
  const Plan plan_;
  const Plan measuring_;
  int size_ = 0;           // the number of histories, including those of absent and lost voters
  std::vector<int> rows_;  // [voters] the history of each
  std::shared_ptr<void> sketches_;  // [voters, rules::kSketchValues] float64 on the device, or null
};

}  // namespace byzccl
