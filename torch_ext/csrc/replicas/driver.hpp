// SPDX-License-Identifier: MIT
// The order of a step, for Python and for C++ loops. periodic_checks.hpp has the order of a check.

#pragma once

#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/inspections/earlier_runs.hpp"
#include "csrc/health/inspections/gradient_notices.hpp"
#include "csrc/health/inspections/lost_updates.hpp"
#include "csrc/health/inspections/saves.hpp"
#include "csrc/health/inspections/stalls.hpp"
#include "csrc/health/monitor.hpp"
#include "csrc/health/suspects/ceiling_breaches.hpp"
#include "csrc/health/suspects/outliers.hpp"
#include "csrc/health/suspects/wrong_sums.hpp"
#include "torch_ext/csrc/byzccl_torch.hpp"
#include "torch_ext/csrc/ddp/non_finite_gradients.hpp"
#include "torch_ext/csrc/tensor/guarded_updates.hpp"

namespace byzccl::torch::replicas {

/// Owns the monitor, and runs the sources at the events of a training loop. Each language derives
/// from it, reports those events, and answers what only it can know. It is as thread-safe as the
/// monitor.
class Driver : protected health::Host {
 public:
  Driver(health::Ranks ranks, bool enforces);

  health::Monitor& monitor() { return monitor_; }
  const health::Monitor& monitor() const { return monitor_; }

  // Setting up

  /// Begins to judge the reductions of a rule, or continues with other Outliers.
  void watch(std::shared_ptr<health::Outliers> outliers) { outliers_ = std::move(outliers); }
  /// Adds the gradients of one set of ranks with which this one reduces.
  void follow(std::shared_ptr<NonFiniteGradients> gradients);
  /// Returns the guard that the loop must apply before each update.
  GuardedUpdates& guard();

  // Before a pass. All ranks make these calls at the same step.

  /// Gives each confirmed device to on_faulty_device(), once.
  void handle_faulty_devices();
  /// Does that too, and applies OnFault. @throws FaultyDeviceError
  void before_pass();
  /// Whether the last step may have had NaN, so that the program may skip its update.
  bool was_non_finite() const { return lost_.was_non_finite(); }
  /// Trusts a voter again, or clears the verdict about kNoRank. Returns the voter's ranks.
  /// @throws InvalidArgument if there is no such voter
  std::vector<int> release(std::int64_t row, std::int64_t step);

  // After a reduction

  /// Takes each step once. The caller may then add findings, and must call end_findings().
  /// @param replays  as in LostUpdates::Seen
  void after_reduction(const health::Step& step, const health::Outliers::Details& details,
                       std::int64_t replays = 0);
  /// Returns the part of the sources of lost updates in a check. It refers to the driver.
  health::Inspection lost_updates();
  /// The same for health::KnownFaults. @param all_machines  as in its merge()
  health::Inspection known_faults(
      std::function<std::vector<health::Machine>()> all_machines = nullptr);

  // Around an update

  /// Warns of the gradients that the guard has found so far.
  void report_guard();
  /// As LostUpdates::note_end().
  void after_update(std::int64_t next_step, bool was_skipped) {
    lost_.note_end(next_step, was_skipped);
  }
  /// As NonFiniteGradients::end_update(), for all that it follows.
  std::vector<at::Tensor> find_lasting(bool was_applied);
  /// As Stalls::look_now().
  void after_skip(std::int64_t step, bool is_final);

  // Saving, loading and closing

  /// As Saves::before_save().
  std::optional<std::int64_t> before_save(
      const health::Saves::Save& save, const std::function<std::optional<health::Damage>()>& search,
      const std::function<health::Saves::Sums(bool may_wait)>& sums) {
    return saves_.before_save(monitor_, save, search, sums);
  }
  /// The model may have got other values, from a checkpoint or from another rank.
  void after_load() { lost_.after_load(); }
  /// Reports what the sources have held back.
  void before_close();

 protected:
  /// The rule of the next step, or an empty text if that is unknown.
  virtual std::string rule() = 0;
  virtual NamedTensors parameters() = 0;
  /// Without its `search`, no stall is sought. The driver sets `has_non_finite`.
  virtual health::Stalls::Loop stall_loop() = 0;
  /// Whether start() is complete. All ranks must first return true before the same pass.
  virtual bool knows_start() = 0;
  virtual std::optional<health::RepeatedFailures::Start> start() = 0;
  virtual void on_faulty_device(const health::Verdict& verdict) = 0;
  /// Gets each wrong sum before the monitor does.
  virtual void on_wrong_sum(const health::WrongResult& /*wrong*/) {}
  /// Whether OnFault must wait for another step before it stops the job.
  virtual bool delays_stop() { return false; }

  // A language with further sources extends these two.
  health::Metrics metrics() override;
  void resume(const health::Counters& counters, bool has_loaded) override;

 private:
  health::Counters counters() final;
  health::Json log_header() final;
  void before_stop(std::int64_t step) final;
  void repeat_entries(std::int64_t since) final;

  void judge_gradients(const health::Step& step, std::int64_t replays);
  void look_for_stall(const health::Step& step);
  bool has_non_finite() const;
  bool refuses_repeats() const;
  /// It has the guard's lock, for which Python must release the GIL.
  std::int64_t read_guard(std::int64_t (GuardedUpdates::*count)() const);

  const bool enforces_;
  health::Monitor monitor_;
  std::shared_ptr<health::Outliers> outliers_;  // It is null in a job without a rule.
  std::vector<std::shared_ptr<NonFiniteGradients>> gradients_;
  std::optional<GuardedUpdates> guard_;
  health::WrongSums sums_;
  health::LostUpdates lost_;
  health::Stalls stalls_;
  health::LastingNotices lasting_;
  health::CeilingBreaches ceiling_;
  health::GuardNotices guard_notices_;
  health::RepeatedFailures failures_;
  health::Saves saves_;
  bool has_asked_ = false;  // whether earlier attempts have failed alike
};

/// Identifies a parameter in this process.
inline std::uintptr_t id_of(const at::Tensor& parameter) {
  return reinterpret_cast<std::uintptr_t>(parameter.unsafeGetTensorImpl());
}

}  // namespace byzccl::torch::replicas
