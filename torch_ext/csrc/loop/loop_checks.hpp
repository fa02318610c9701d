// SPDX-License-Identifier: MIT
// Gives the checks of a C++ loop their tensors and their place in a step, and repairs replicas.
// replicas/periodic_checks.hpp and replicas/model_check.hpp decide what happens in which order.

#pragma once

#include <chrono>
#include <cstdint>
#include <functional>
#include <memory>
#include <optional>
#include <string>
#include <vector>

#include "csrc/health/monitor.hpp"
#include "torch_ext/csrc/loop/loop_job.hpp"
#include "torch_ext/csrc/loop/loop_model.hpp"
#include "torch_ext/csrc/replicas/driver.hpp"
#include "torch_ext/csrc/replicas/model_check.hpp"
#include "torch_ext/csrc/replicas/periodic_checks.hpp"
#include "torch_ext/csrc/replicas/replica_inspection.hpp"

namespace byzccl::torch {

/// A verified step lasts from the end of one backward pass to the end of the next. The model is
/// inspected just before that end, when the parameters are still those before the step's update.
class LoopChecks {
 public:
  /// Keeps the verifier from the operators of byzccl's own work while it lives.
  class Pause {
   public:
    explicit Pause(LoopChecks& checks);
    ~Pause();
    Pause(const Pause&) = delete;
    Pause& operator=(const Pause&) = delete;

   private:
    LoopChecks& checks_;
  };

  /// The arguments must outlive it. Without LoopJob::verify(), it has no periodic checks.
  /// @param can_exclude  whether the rule could leave out the gradient of one more faulty device
  /// @param note_wrong   gets each wrong collective
  LoopChecks(replicas::Driver& driver, const LoopJob& job, const Communicator& communicator,
             LoopModel& model, std::function<bool()> can_exclude,
             std::function<void(const WrongCollective&)> note_wrong);

  /// It is null without periodic checks.
  Verifier* verifier() const { return verifier_.get(); }
  /// Whether there are periodic checks, and they have not ended.
  bool are_running() const { return verifier_ && !verifier_->has_ended(); }
  const std::vector<OperatorVerdict>& verdicts() const { return verdicts_; }
  health::Metrics metrics() const;

  void begin_step(std::int64_t step);
  /// Call it before each backward pass that no CUDA graph captures.
  void before_pass(std::int64_t step);
  /// Inspects the model if that is due. Call it after the reduction of a step.
  /// @param began  the beginning of its backward pass
  void inspect(const health::Moment& began);
  /// Takes in the results of all ranks.
  void collect(std::int64_t step);
  /// Repairs what those results show. All ranks call it at the same point.
  void repair();
  /// Whether the model may be inspected or repaired before the next update.
  bool needs_model() const;
  /// Compares the replicas again if they have differed in a pass. Call it after a whole update.
  void after_update();
  /// Verifies the next steps. The first also inspects the model, which may be the cause.
  void follow_suspect();
  /// Whether a replica that differs from the majority is repaired.
  bool repairs() const;
  /// Returns the damage that this rank can tell without the others, and nothing after an error.
  /// @param is_last  whether no check follows, so that an error needs a warning
  std::optional<health::Damage> search(bool is_last = false);
  /// Forgets the errors of a rank's device. All ranks call it before `step`.
  void release(int rank, std::int64_t step);
  /// Implements RobustDataParallel::check_model(), between `step` and the one before it. The caller
  /// applies OnFault.
  bool check_model(std::int64_t step, std::chrono::milliseconds timeout);
  /// Makes the next step due, after a state was loaded.
  void restart();
  /// The loaded state had an optimizer, which the next check cannot know yet.
  void expect_optimizer() { expects_optimizer_ = true; }
  /// Ends the checks before `step`, and searches the model for the last time. With `may_meet`, the
  /// ranks do that together if they all call it at about this time. Returns whether they have.
  bool close(std::int64_t step, bool may_meet);

 private:
  health::Inspection values_inspection();
  health::Inspection replicas_inspection();
  health::Inspections inspections();
  /// These two hold the functions that the order of a check needs. The first needs a verifier.
  replicas::PeriodicChecks::Loop loop();
  replicas::ModelCheck model_check(std::int64_t step);
  void attach_reports(const health::Moment& began);
  /// Unless the results are `posted`, they are those that a step brings.
  void read_results(std::int64_t step, bool posted);

  health::Monitor& monitor_;
  const Communicator& communicator_;
  LoopModel& model_;
  replicas::Driver& driver_;
  const std::function<bool()> can_exclude_;
  const std::function<void(const WrongCollective&)> note_wrong_;
  const c10::intrusive_ptr<c10d::Store> repair_store_;
  const std::shared_ptr<TimedStore> meeting_store_;
  health::Meetings meetings_;
  std::unique_ptr<Verifier> verifier_;
  replicas::PeriodicChecks periodic_;
  replicas::FiniteValues values_;
  replicas::ReplicaInspection replicas_;
  std::vector<OperatorVerdict> verdicts_;
  int pauses_ = 0;
  bool is_verified_ = false;  // whether the current step is
  bool expects_optimizer_ = false;
  bool knows_origins_ = false;
  std::int64_t restarts_ = 0;
};

}  // namespace byzccl::torch
