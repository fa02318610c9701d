// SPDX-License-Identifier: MIT
// The driver of a C++ loop. LibTorch has no hooks, so the events come from backward(), step() and
// close(). Python has them from torch's hooks, and tests/python/health/test_scenarios.py requires
// the same findings in the same steps from both.

#pragma once

#include <cstdint>
#include <exception>
#include <future>
#include <map>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <utility>
#include <vector>

#include "torch_ext/csrc/loop/loop_checks.hpp"
#include "torch_ext/csrc/loop/loop_job.hpp"
#include "torch_ext/csrc/loop/loop_model.hpp"
#include "torch_ext/csrc/loop/loop_precision.hpp"
#include "torch_ext/csrc/loop/loop_updates.hpp"

namespace byzccl::torch {

/// One thread at a time may use it, except for say(). RobustDataParallel describes the methods that
/// have the names of its own.
class LoopMonitor final : private replicas::Driver {
 public:
  /// The parts of a replica, which must outlive the monitor.
  struct Replica {
    LoopJob& job;
    Communicator& communicator;
    ReducerHook& hook;
    const ModuleReducer& reducer;
    const NamedTensors& parameters;
    const NamedTensors& buffers;
    LoopPrecision& precision;
    bool is_recipe = false;  ///< whether the rule is that of a threat
  };

  /// Begins the run in the log, and the first step.
  /// @throws InvalidArgument, or Error if the log cannot be opened
  LoopMonitor(const Replica& replica, const DataParallelOptions& options);
  ~LoopMonitor() override;

  using Driver::monitor;
  const LoopChecks& checks() const { return checks_; }
  const std::vector<WrongCollective>& wrong_collectives() const { return wrong_collectives_; }
  std::int64_t steps() const { return first_step_ + replica_.hook.begun(); }

  /// These two enclose a backward pass with its reduction.
  /// @param captures  whether a CUDA graph captures it
  /// @throws FaultyDeviceError, SuspectError
  void before_backward(bool captures);
  void after_backward(bool captures);
  /// Tells the log of an exception that is about to reach the program.
  void note_failure(const std::exception& error) noexcept;
  std::int64_t guard_update();
  bool step(::torch::optim::Optimizer& optimizer);
  at::Tensor step(::torch::optim::Optimizer& optimizer, const std::function<at::Tensor()>& closure);

  void poll();
  std::vector<health::RankRecord> suspects();
  std::vector<health::RankRecord> ranks();
  void release(int rank);
  bool check_model(std::chrono::milliseconds timeout);
  /// Returns the text that an archive keeps. @throws FaultyDeviceError as health::Saves does
  std::string state();
  /// As in health::Saves.
  std::optional<std::int64_t> before_save(bool is_certain);
  void add_copy(NamedTensors parameters) { model_.add_copy(std::move(parameters)); }
  /// @throws InvalidArgument if `state` is malformed
  static health::Json parse_state(const std::optional<std::string>& state);
  void load(std::int64_t steps, const health::Json& state);
  /// @param may_stop    whether OnFault applies to damage
  /// @param has_failed  whether an exception ends the run, after which the device is not awaited
  void close(bool may_stop, bool has_failed);

 private:
  void log(const Warning& warning, health::Level level) override;
  void deliver_mail() override;
  bool exclude(int row) override;
  void include(int row) override;
  std::int64_t reductions_per_update() override { return updates_.reductions_per_update(); }
  health::Metrics metrics() override;
  void resume(const health::Counters& counters, bool has_loaded) override;
  std::filesystem::path own_log(const std::filesystem::path& path) override;
  std::string rule() override { return to_text(replica_.hook.rule()); }
  NamedTensors parameters() override { return replica_.parameters; }
  health::Stalls::Loop stall_loop() override;
  bool knows_start() override;
  std::optional<health::RepeatedFailures::Start> start() override { return start_; }
  void on_faulty_device(const health::Verdict& verdict) override;

  health::Outliers::Job outliers_job(double momentum) const;
  std::set<int> ignored() const;
  /// Whether the gradient of a further faulty device could be left out.
  bool can_exclude() const;
  void check_open() const;
  /// Moves the hook's reports to `untaken_`.
  void fetch_steps(bool all);
  void take_steps(bool all);
  void take_step(std::int64_t number, const StepReport& reduction);
  void note_wrong_sum(std::int64_t step, const Report& report);
  void act();
  void call_on_suspect();
  void note_capture();
  /// Returns the optimizer's parameters, each once.
  std::vector<at::Tensor> before_update(::torch::optim::Optimizer& optimizer);
  void clip(const ::torch::optim::Optimizer& optimizer,
            const std::vector<at::Tensor>& parameters) const;
  void after_update(::torch::optim::Optimizer& optimizer, bool has_closure, bool has_stepped);
  void note_optimizer(::torch::optim::Optimizer& optimizer);

  const Replica replica_;
  const std::optional<at::ScalarType> compress_;
  const std::function<void(const health::Verdict&)> on_faulty_device_;
  const std::function<void(const health::RankRecord&)> on_suspect_;
  LoopModel model_;
  LoopUpdates updates_;
  LoopChecks checks_;
  const std::shared_ptr<health::Outliers> outliers_;
  health::RepeatedFailures::Start start_;
  std::vector<WrongCollective> wrong_collectives_;
  /// The reports that a save has read, with their steps. The other ranks take them with the next.
  std::vector<std::pair<std::int64_t, std::shared_ptr<StepReport>>> untaken_;
  std::map<int, std::int64_t> suspects_;  // those without a verdict, after the last step
  std::int64_t first_step_ = 0;           // It makes steps() continue after load().
  std::int64_t first_report_ = 0;         // the step of the report that the hook numbers 0
  std::int64_t last_taken_ = 0;           // Reports that are not taken yet follow this step.
  health::Moment began_;                  // the current backward pass
  std::int64_t passes_ = 0;
  bool knows_start_ = false;
  bool is_captured_ = false;
  bool is_closed_ = false;
  bool is_in_closure_ = false;
  bool has_warned_of_unreduced_ = false;
  bool has_warned_of_obstacle_ = false;
  std::mutex mail_mutex_;
  std::future<void> mail_;  // last, so that its thread ends first
};

}  // namespace byzccl::torch
