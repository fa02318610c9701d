// SPDX-License-Identifier: MIT
// The monitor's account of the periodic checks: which have passed, failed or were missed.

#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/reporter.hpp"
#include "csrc/health/verdicts.hpp"

namespace byzccl::health {

class Checks {
 public:
  /// Acts on a finding of a source.
  using Take = std::function<void(const std::string& source, const Finding& finding)>;

  Checks(Host& host, const Ranks& ranks, Record& record, Reporter& reporter,
         const Verdicts& verdicts, Take take);

  /// The most steps that a check's result has taken. No repair can begin before it arrives.
  std::int64_t longest_delay() const { return longest_delay_; }
  /// Takes the lowest rank's moment of a checked step, whose result has taken `delay` steps.
  void note_check(const std::optional<Moment>& moment, std::int64_t delay);
  /// Takes what an inspection has found in the check of `step`, and returns whether it has passed.
  /// An extra check makes no step clean, because the fault that has caused it may be rare.
  bool take_inspection(const std::string& source, std::int64_t step, const Findings& findings,
                       bool is_extra);
  /// Records that these inspections have no result in the check of `step`.
  void miss_inspections(const std::vector<std::string>& sources, const Missed& missed);
  /// Counts a missed check. It warns of a new cause, and of the 10th, 100th, ... miss.
  void miss(const Missed& missed);
  /// Ends a check, given what it has found about the devices.
  void conclude(std::int64_t step, const Evidence& devices,
                const std::vector<std::string>& inspections);
  /// Runs a change of the record, and logs the last check again if the clean step has changed.
  void correct_clean(const std::function<void()>& change);
  /// Records a repair by check_replicas(), which has given its own warning.
  void note_repair(std::int64_t step, int rank, const std::string& place);
  /// Records that the findings of all ranks about the steps before `step` have been taken.
  /// @param has_passed  whether the model has just passed an inspection, after any repair
  void note_judged(std::int64_t step, bool has_passed);
  /// Forgets the last check, because a load renumbers the steps.
  void resume() { checked_.reset(); }

 private:
  void write_check(std::int64_t step);

  Host& host_;
  const Ranks& ranks_;
  Record& record_;
  Reporter& reporter_;
  const Verdicts& verdicts_;
  const Take take_;
  std::int64_t longest_delay_ = 0;
  std::optional<std::int64_t> checked_;
  Record::Outcome outcome_ = Record::Outcome::kNotCovered;
  std::int64_t misses_ = 0;  // in a row
  std::string why_missed_;
};

}  // namespace byzccl::health
