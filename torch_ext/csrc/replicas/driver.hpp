// SPDX-License-Identifier: MIT
// The sources that judge each reduction of a model, in their order, for Python and for C++ loops.
// A watch's Outliers come before them, and periodic_checks.hpp has the order of a check.

#pragma once

#include <cstdint>
#include <functional>
#include <vector>

#include "csrc/health/inspections/gradient_notices.hpp"
#include "csrc/health/inspections/lost_updates.hpp"
#include "csrc/health/inspections/stalls.hpp"
#include "csrc/health/suspects/ceiling_breaches.hpp"
#include "csrc/health/suspects/wrong_sums.hpp"

namespace byzccl::torch::replicas {

class Driver {
 public:
  /// What only the language knows about a step.
  struct Loop {
    health::LostUpdates::Seen updates;
    /// Without its `search`, no stall is sought.
    health::Stalls::Loop stalls;
    health::LastingNotices::NamesOf names_of;
    bool has_shown_overflow = false;  ///< as NonFiniteGradients::take_shown_overflow()
    /// Gets each wrong sum before the monitor does.
    std::function<void(const health::WrongResult&)> note_wrong_sum = nullptr;
  };

  explicit Driver(bool enforces) : lasting_(enforces) {}

  /// Takes each step once, and gives the findings to the monitor.
  void after_reduction(health::Monitor& monitor, const health::Step& step, const Loop& loop);
  /// As LostUpdates::note_end().
  void after_update(std::int64_t next_step, bool was_skipped) {
    lost_.note_end(next_step, was_skipped);
  }
  /// As LastingNotices::note().
  void note_lasting(const health::LastingNotices::Ids& parameters, bool isolates) {
    lasting_.note(parameters, isolates);
  }
  /// Whether the last step may have had NaN, so that the program may skip its update.
  bool was_non_finite() const { return lost_.was_non_finite(); }
  /// Returns the part of these sources in a check. It refers to the driver.
  health::Inspection inspection();

  /// These three are as in health::Host.
  health::Metrics metrics() const { return sums_.metrics(); }
  health::Counters counters() const { return sums_.counters(); }
  void resume(const health::Counters& counters);
  /// The model may have got other values, from a checkpoint or from another rank.
  void after_load() { lost_.after_load(); }

 private:
  health::WrongSums sums_;
  health::LostUpdates lost_;
  health::Stalls stalls_;
  health::LastingNotices lasting_;
  health::CeilingBreaches ceiling_;
};

/// Returns health::KnownFaults as an inspection, which refers to the monitor.
/// @param all_machines  as in its merge()
health::Inspection known_faults_inspection(
    const health::Monitor& monitor,
    std::function<std::vector<health::Machine>()> all_machines = nullptr);

}  // namespace byzccl::torch::replicas
