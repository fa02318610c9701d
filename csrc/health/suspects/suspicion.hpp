// SPDX-License-Identifier: MIT
// Finds bad ranks from the reports of steps. Ranks that see the same reports decide the same.

#pragma once

#include <array>
#include <byzccl/health.hpp>
#include <cstdint>
#include <map>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "csrc/health/suspects/events.hpp"
#include "csrc/health/suspects/limits.hpp"
#include "csrc/health/suspects/observation.hpp"

namespace byzccl::health {

/// A run of consecutive steps in which a rank was an outlier.
struct Spell {
  std::int64_t steps = 0;
  std::int64_t last = 0;
  double times_farther = 0;  ///< in the last step of the run
};

/// Tracks the evidence against each of n ranks. It calls no code of the host, so a signal handler
/// or another thread of Python never sees a step in part. A rank out of range throws.
class Suspicion {
 public:
  /// The criterion that makes a rank a suspect. No policy acts on the last two.
  enum class Cause : std::uint8_t { kFrequent, kRare, kZeros, kAltered, kOrder };

  /// @param kind         as in RankRecord
  /// @param is_relative  whether only what the peers lack is evidence
  Suspicion(int n, const Limits& limits, std::string kind = "rank", bool is_relative = false);

  /// Takes a report for each reduction of a step. The state of ignored ranks does not change.
  /// @param findings  what the order test says about ranks
  /// @throws InvalidArgument unless the reports are about n ranks
  Observation observe(std::int64_t step, watch::Reports reports, const Circumstances& known = {},
                      const std::map<int, std::string>& findings = {});
  /// Clears the rank's state.
  void forgive(int rank);
  /// They apply from the next step on. The evidence so far stays.
  void set_limits(const Limits& limits) { limits_ = limits; }

  const Limits& limits() const { return limits_; }
  /// The first step that has not been observed.
  std::int64_t next_step() const { return next_step_; }
  std::set<int> suspects() const;
  /// Returns the suspects on which a policy may act.
  std::set<int> firm_suspects() const;
  /// Returns how many gradients the rule has treated as outliers.
  std::int64_t flagged() const;
  /// Returns the suspects that were outliers for too long to be chance. It includes only ranks that
  /// were measured in the last step, because ranks may learn of a loss one step apart.
  std::map<int, Spell> lasting() const;
  /// Whether steps were observed, but none has measured distances between ranks.
  bool is_blind() const;

  /// Returns the step at which the rank became a suspect, or nothing if it is not one.
  std::optional<std::int64_t> since(int rank) const { return states_.at(rank).since; }
  /// Whether one more bad step with a finite gradient can make the rank a firm suspect.
  bool is_near(int rank) const;
  /// Returns the observation of the rank in the last step.
  RankSight sight(int rank) const { return sights_.at(rank); }
  Cause cause(int rank) const;
  /// Returns what the order test says about the rank, or an empty text.
  std::string finding(int rank) const { return states_.at(rank).finding; }
  RankRecord record(int rank, const Machine& machine, bool is_ignored) const;

 private:
  /// The steps of a sliding window in which one criterion has applied to a rank.
  struct Criterion {
    Events history;
    Events unusual;      // those at which the rank stood out from its peers
    bool holds = false;  // set once `history` has enough events, cleared when `unusual` is empty

    void add(bool is_bad, std::int64_t needed, std::int64_t window, bool stands_out);
  };

  struct State {
    std::int64_t streak = 0;
    std::int64_t not_finite = 0;
    std::int64_t flagged = 0;
    std::int64_t excluded = 0;  // the steps in which it got no weight
    std::optional<std::int64_t> first_bad;
    std::optional<std::int64_t> since;
    watch::Sight last;     // from the last step that has measured its distances
    std::int64_t far = 0;  // the consecutive steps in which it was an outlier with a finite ratio
    std::optional<Spell> lasted;  // the newest of Limits::lasting() steps, while `frequent` holds
    std::optional<int> member;    // that of the newest sight that had one
    Criterion frequent;           // It is an outlier in k of m steps, or not finite once.
    Criterion rare;               // It is a huge outlier in k of Limits::long_window() steps.
    Criterion zeros;              // Its gradient is zero in k of m steps.
    Criterion altered;            // The rule has flagged it in Limits::lasting() of m steps.
    std::string finding;

    bool is_firm() const { return frequent.holds || rare.holds || zeros.holds; }
    void add(std::int64_t step, const RankSight& sight, const Limits& limits,
             const std::string& order_finding, bool stands_out);
    void add_distance(std::int64_t step, const RankSight& sight, const Limits& limits,
                      bool stands_out);
  };

  /// The kinds of events. kLeftOut is kNotFinite in a step that did not fail. From kOutlier on,
  /// each is ten times as far away as the one before.
  static constexpr int kZero = 0;
  static constexpr int kNotFinite = 1;
  static constexpr int kLeftOut = 2;
  static constexpr int kOutlier = 3;
  static constexpr int kHuge = 4;
  static constexpr int kKinds = 7;

  int size() const { return static_cast<int>(states_.size()); }
  std::vector<int> add_events(watch::Reports reports, const Observation& sights);
  std::set<int> standing_out(const std::vector<int>& bad, const Observation& sights, int f) const;
  void clear_events(int rank);

  Limits limits_;
  std::string kind_;
  bool is_relative_;
  std::vector<State> states_;
  std::array<std::vector<Events>, kKinds> events_;  // [kinds][ranks]; only if it is relative
  Observation sights_;
  std::int64_t next_step_ = 0;
  std::int64_t steps_ = 0;
  bool is_enforced_ = true;
};

}  // namespace byzccl::health
