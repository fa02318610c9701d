// SPDX-License-Identifier: MIT
// The source that reads the rule's reports, and identifies the ranks with bad gradients.

#pragma once

#include <byzccl/health.hpp>
#include <byzccl/order_test.hpp>
#include <byzccl/rule.hpp>
#include <chrono>
#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/findings.hpp"
#include "csrc/health/host.hpp"
#include "csrc/health/step.hpp"
#include "csrc/health/suspects/equal_gradients.hpp"
#include "csrc/health/suspects/fixed_batches.hpp"
#include "csrc/health/suspects/rule_notices.hpp"
#include "csrc/health/suspects/self_reports.hpp"
#include "csrc/health/suspects/suspicion.hpp"
#include "csrc/health/suspects/voters.hpp"

namespace byzccl::health {

/// What only this rank knows about a reduction.
struct ReductionDetails {
  std::optional<SelfReport> not_finite = std::nullopt;  ///< where its gradient was not finite
  std::string deviating_parameter = {};                 ///< where its gradient deviated most
  std::vector<std::string> bucket_names = {};           ///< what each bucket of the report holds
};

/// Returns the options that a job with this rule runs. A policy that acts also throws on an excess.
/// @throws InvalidArgument
WatchOptions checked_options(WatchOptions options, const Rule& rule);

/// An index counts the voters of a report here, and a row those of the job. They differ only with
/// subgroups. Records, entries and errors have rows.
///
/// Like the monitor it has no lock, and keeps no reference into its state while the host runs. If
/// the host throws, the state stays consistent, and count_lasting() makes up for what must be done.
class Outliers {
 public:
  static constexpr const char* kName = "outliers";
  static constexpr std::chrono::milliseconds kPatience{1000};

  struct Job {
    Voters voters;
    /// Under a recipe, what happens to all ranks is no evidence against one.
    bool is_relative = false;
    /// It carries the self-reports. Only these voters may share its keys.
    std::shared_ptr<Store> store;
    /// Returns the rows that the rule does not see, as faulty devices or by a policy.
    std::function<std::set<int>()> ignored;
    /// Leaves out exactly these rows from the next step on.
    std::function<void(const std::set<int>& rows)> ignore;
    /// How long to wait for a rank's self-report, which that rank sends before the same step.
    std::chrono::milliseconds patience = kPatience;
  };
  /// Returns the details for that index into Step::reports. A healthy step does not call it.
  using Details = std::function<ReductionDetails(std::size_t reduction)>;

  Outliers(Job job, const WatchOptions& options);

  const Voters& voters() const { return job_.voters; }
  const WatchOptions& options() const { return options_; }
  /// They apply from the next step on. The records stay.
  void set_options(const WatchOptions& options);
  /// Continues for an earlier watch of the same model, without repeating its messages.
  void take_over(const Outliers& old);
  /// Forgets all steps, as after a checkpoint was loaded. Ignored rows stay ignored.
  void forget_steps();
  /// Clears the record of a row. Of another subgroup's row there is none.
  void release(int row);

  /// Takes each step once, in order, and gives its findings to the monitor.
  void after_step(Monitor& monitor, const Step& step, const Details& details);
  /// Checks whether more ranks are lasting outliers than the rule tolerates. after_step() calls it,
  /// because the last of several steps may no longer show the excess.
  void count_lasting(Monitor& monitor);
  /// Applies the policy. Call it on all ranks before each step, and they act alike.
  /// @throws SuspectError
  void act(Monitor& monitor);

  const Suspicion& suspicion() const { return suspicion_; }
  /// The rule of the last step; empty before the first one.
  const std::string& rule() const { return rule_; }
  /// Returns the records of the voters in this process's subgroup.
  std::vector<RankRecord> records(const Monitor& monitor);
  std::vector<RankRecord> suspects(const Monitor& monitor);
  /// Returns each new suspect once, with its record of that step.
  std::optional<RankRecord> take_new_suspect();
  /// Returns the index of each suspect without the verdict "device", and when it became a suspect.
  std::map<int, std::int64_t> unconfirmed(const Monitor& monitor) const;

  // These serve the methods of the Host with the same names.

  Metrics metrics() const;
  /// The arguments apply before the first step.
  Json log_header(const std::string& rule, bool is_enforced) const;
  /// The caller gives them to the monitor.
  Findings repeat_entries(std::int64_t since) const;

 private:
  using Reasons = std::map<int, std::string>;  // by index

  int size() const { return static_cast<int>(rows_.size()); }
  int own_index() const { return job_.voters.own() / job_.voters.ranks.subgroups; }
  std::optional<int> index_of(int row) const;
  std::vector<int> rows_of(const std::set<int>& indices) const;
  Limits limits() const { return {options_.threshold, options_.k, options_.m}; }
  int tolerated_now() const;
  bool is_faulty(const Monitor& monitor, int index) const;
  RankRecord record(const Monitor& monitor, int index, std::chrono::milliseconds patience = {});
  std::string names(const Monitor& monitor, const std::set<int>& indices);

  Circumstances circumstances(const Monitor& monitor) const;
  Reasons test_order(const ObservedStep& step);
  void publish_own(const Monitor& monitor, const ObservedStep& step, const Details& details);
  void write_step(Monitor& monitor, const ObservedStep& step);
  void report_changes(Monitor& monitor, const ObservedStep& step);
  Json consequence(int index, const RankRecord& suspect) const;
  void exceed(Monitor& monitor, const Reasons& bad);
  void apply_policy(Monitor& monitor);

  Job job_;
  WatchOptions options_;
  std::vector<int> rows_;  // by index
  SelfReports self_reports_;
  Alterations alterations_;
  FilterNotices filter_notices_;
  CeilingNotice ceiling_notice_;
  std::string rule_;
  bool is_enforced_ = true;
  bool has_told_of_fixed_batches_ = false;
  Metrics logged_metrics_;

  // forget_steps() resets the rest.

  Suspicion suspicion_;
  std::optional<EqualGradients> equal_gradients_;
  std::optional<OrderTest> order_test_;
  FixedBatches fixed_batches_;
  std::int64_t next_ordered_step_ = 0;
  std::deque<RankRecord> new_suspects_;
  std::vector<RankRecord> reported_;  // each suspect as it became one, oldest first
  std::set<int> warned_;  // the indices in the warning that there are too many, while that holds
  std::set<int> raised_;
  std::optional<SuspectError> excess_;  // once there were more suspects than the rule tolerates
};

}  // namespace byzccl::health
